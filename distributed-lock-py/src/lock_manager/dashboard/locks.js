// The dashboard's table of locks, and the graph of their waits.

import { waitGraph } from "./graph.js";
import { ClientList, HoldValue, Lease, LockDetails, MinimumHold, forceRelease, loadLock } from "./holds.js";
import { Loader, Table, formatNumber, formatTime, html, redraw } from "./kit.js";

const MAX_EDGES = 200;
const MIN_RELOAD_MS = 450;

const describeType = ({ holders, limit }) => (limit ? `semaphore of ${formatNumber(limit)}` : holders[0]?.lock_type);

export class Locks {
  loader;
  #session;
  #locks = { locks: [], matching: 0, at: 0 }; // The last /overview response. `at` is when it was loaded.
  #edges = { edges: [] };
  #searchText = "";
  #expandedLock = null; // The expanded lock: { lock_name, holders, waiters, at }.

  /** `countLocks()` returns the number of all locks, if it is known. */
  constructor(session, countLocks) {
    this.#session = session;
    this.loader = new Loader(session, async (isCurrent) => {
      await this.#load(isCurrent);
      // The overview scans every lock, so wait 1 ms per 10 locks before the next reload.
      return Math.max(MIN_RELOAD_MS, countLocks() / 10 || 0);
    });
  }

  async #load(isCurrent) {
    const overview = await this.#session.request(`overview?search=${encodeURIComponent(this.#searchText)}`);
    const hasWaits = this.#searchText || overview.locks.some((lock) => lock.waited_for_by);
    const graph = hasWaits && await this.#session.request(`wait-graph?consistency=stale&most=${MAX_EDGES}`);
    const name = this.#expandedLock?.lock_name;
    const details = name && await loadLock(this.#session, name);
    if (!isCurrent()) return;
    this.#locks = { ...overview, at: performance.now() };
    this.#edges = graph || { edges: [] };
    if (details && details.lock_name === this.#expandedLock?.lock_name) this.#expandedLock = { ...details, at: performance.now() };
  }

  #search(text) {
    this.#searchText = text;
    this.loader.now();
  }

  #toggleDetails(name) {
    this.#expandedLock = this.#expandedLock?.lock_name === name ? null : { lock_name: name, holders: [], waiters: [], at: 0 };
    redraw();
    this.loader.now();
  }

  /** Return the section of the locks. `isStalled(name)` tests whether a lock's waiters make no progress. */
  render(isStalled) {
    const [locks, searchText, expandedLock] = [this.#locks, this.#searchText, this.#expandedLock];
    const release = (client) => forceRelease(this.#session, expandedLock, client, () => this.loader.now());
    return html`
      <section aria-labelledby="locks">
        <div class="head">
          <h2 id="locks">Locks</h2>
          <span class="soft" hidden=${!locks.at}>${formatNumber(locks.matching)} ${searchText ? "found" : "in use"}, most waiters first</span>
        </div>
        <${Table} label="locks" rows=${locks.locks} keyOf=${(lock) => lock.lock_name} total=${locks.matching} isLoaded=${locks.at > 0} empty="No locks are in use."
          search=${(text) => this.#search(text)} searchText=${searchText}
          opened=${expandedLock?.lock_name} detail=${() => expandedLock && html`<${LockDetails} session=${this.#session} lock=${expandedLock} release=${release} />`} columns=${[
            { title: "Lock", name: true, cell: ({ lock_name: name, ...lock }) => html`
              <button class="plain" aria-expanded=${String(expandedLock?.lock_name === name)} onClick=${() => this.#toggleDetails(name)}>${name}</button>
              ${isStalled(name) && html`${" "}<span class="tag warn">Stalled</span>`}
              <div class="soft narrow-only">${describeType(lock)}</div>` },
            { title: "Type", cell: describeType, secondary: true },
            { title: "Held by", name: true, cell: (lock) => html`<${ClientList} names=${lock.holders.map((hold) => hold.client_id)} total=${lock.held_by} />${lock.held_by === 1 && html`<${HoldValue} hold=${lock.holders[0]} />`}` },
            { title: "Lease", cell: (lock) => lock.holders[0] && html`<${Lease} hold=${lock.holders[0]} at=${locks.at} /><${MinimumHold} hold=${lock.holders[0]} at=${locks.at} />` },
            { title: "Waiting", name: true, cell: (lock) => html`<${ClientList} names=${lock.waiters.map((waiter) => waiter.client_id)} total=${lock.waited_for_by} />` },
          ]} />
      </section>`;
  }

  /** Return the section of the wait-for graph, which highlights `deadlock` unless that is null. */
  renderWaits(deadlock) {
    const edges = this.#edges;
    if (edges.edges.length === 0 && !deadlock) return null;
    return html`
      <section aria-labelledby="waits">
        <div class="head"><h2 id="waits">Wait-for graph</h2>
          ${edges.truncated && html`<span class="soft">Incomplete: drawn from the first ${MAX_EDGES} waits, starting with the oldest</span>`}
        </div>
        ${deadlock && html`<p class="bad" role="alert">
          Deadlock detected at ${formatTime(deadlock.at)}: ${deadlock.cycle[0]} requested ${deadlock.locks.join(", ")} and would have waited for
          ${" "}${[...deadlock.cycle.slice(1), deadlock.cycle[0]].join(", which waits for ")}.
        </p>`}
        ${waitGraph(edges.edges, deadlock)}
      </section>`;
  }
}
