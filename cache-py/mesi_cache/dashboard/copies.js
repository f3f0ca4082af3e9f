// A live table of keys by nodes. Each cell shows the MESI state of one node's copy of a key.
// Selecting a key expands its directory entry.

import { editValue, readValue } from "./editor.js";
import { MAX_ROWS, formatJson, formatNumber, formatTime, html, ignoreLostConnection, redraw } from "./kit.js";

const STATE_DESCRIPTIONS = {
  M: "Modified: the only copy, written by this node",
  E: "Exclusive: the only copy, not modified",
  S: "Shared: other nodes may hold the same value",
  I: "Invalid: this node has no copy",
};
const UNUSABLE_DESCRIPTION = "Unusable: the home is unavailable, so the lease of this copy cannot be renewed";
const UNKNOWN_DESCRIPTION = "Unknown: the node is unreachable";
const COLUMN_WIDTH_PX = 56; // Width of a node's column. Must match cache.css.
const ARROW_MS = 1800;
const RELOAD_MS = 3000;
const MAX_INVALIDATIONS = 12;

export class Copies {
  #session;
  #rows = new Map(); // key -> {key, home, copies, changeCounts, arrows}
  #total = 0; // The homes' count of the matching keys at the last load. It can include copies that were just dropped.
  #answeredIds = []; // The nodes whose copies the last load included.
  #isLoaded = false;
  #searchText = "";
  #isPartial = false; // True if more keys match than the node returned.
  #memberSignature = ""; // The members' IDs and epochs, used to detect restarts.
  #invalidations = []; // Most recent first: {key, by, from, at}
  #opened = null; // {key, entry, read, error}. `read` is the last response to GET /read.
  #loadDurationMs = 0;
  #reloadTimer = 0;
  #searchTimer = 0;
  #lastRequestId = 0;

  constructor(session) {
    this.#session = session;
  }

  /** Fetch the first 100 keys that match the search text. */
  async load() {
    const requestId = ++this.#lastRequestId;
    const startedMs = performance.now();
    const response = await this.#session.request(`copies?search=${encodeURIComponent(this.#searchText)}`);
    if (requestId !== this.#lastRequestId) return; // A newer search has superseded this one.
    this.#rows = new Map(response.keys.map((row) => [row.key, { ...row, changeCounts: {}, arrows: [] }]));
    this.#loadDurationMs = performance.now() - startedMs;
    this.#total = response.total;
    this.#answeredIds = response.answered;
    this.#isLoaded = true;
    this.#isPartial = response.next !== null;
    this.#loadDetails();
    redraw();
  }

  /** Handle a `lines` event, which lists state changes of copies. */
  applyChanges({ changes, homes, more }) {
    for (const { node, key, after, by } of changes) {
      const row = this.#findOrCreateRow(key, homes[key]);
      if (by) this.#recordInvalidation(key, by, node, row);
      if (!row) continue;
      row.copies[node] = after;
      row.changeCounts[node] = (row.changeCounts[node] ?? 0) + 1;
    }
    if (this.#opened && homes[this.#opened.key]) this.#loadDetails();
    // The event omitted some changes, or the number of keys beyond the table may have changed.
    if (more || this.#isPartial) this.#scheduleReload();
  }

  /** Handle a `nodes` event. Reload after a restart, a failover or a membership change, which drop lines. */
  updateMembers({ members, figures }) {
    const signature = members.map(({ id }) => `${id} ${figures[id]?.epoch}`).join();
    if (this.#memberSignature && this.#memberSignature !== signature) this.#scheduleReload();
    if (members.some(({ id, connected }) => connected && !this.#answeredIds.includes(id))) this.#scheduleReload();
    this.#memberSignature = signature;
  }

  #scheduleReload() {
    this.#reloadTimer ||= setTimeout(async () => {
      this.#reloadTimer = 0;
      if (this.#session.state === "live") await ignoreLostConnection(this.load());
    }, Math.max(RELOAD_MS, 10 * this.#loadDurationMs)); // Every node scans all of its lines, however few keys match.
  }

  /** Return the row of a key, creating it if the key matches the search and is in the visible range. */
  #findOrCreateRow(key, home) {
    const existing = this.#rows.get(key);
    if (existing || !key.toLowerCase().includes(this.#searchText.toLowerCase())) return existing;
    const lastKey = this.#isPartial && [...this.#rows.keys()].at(-1);
    if (lastKey && key > lastKey) return undefined;
    const row = { key, home, copies: {}, changeCounts: {}, arrows: [] };
    this.#rows.set(key, row);
    const sorted = [...this.#rows].sort(([a], [b]) => (a < b ? -1 : 1));
    this.#isPartial ||= sorted.length > MAX_ROWS;
    this.#rows = new Map(sorted.slice(0, MAX_ROWS));
    return row;
  }

  /** Add an invalidation to the list and briefly show an arrow from the writer to the copy. */
  #recordInvalidation(key, by, from, row) {
    const newest = this.#invalidations[0];
    if (newest?.key === key && newest.by === by && !newest.from.includes(from)) newest.from = [...newest.from, from].sort();
    else this.#invalidations = [{ key, by, from: [from], at: Date.now() }, ...this.#invalidations].slice(0, MAX_INVALIDATIONS);
    if (!row) return;
    const arrow = { by, from };
    row.arrows = [...row.arrows, arrow];
    setTimeout(() => {
      row.arrows = row.arrows.filter((shownArrow) => shownArrow !== arrow);
      redraw();
    }, ARROW_MS);
  }

  // --- Key details ---

  #toggleDetails(key) {
    this.#opened = this.#opened?.key === key ? null : { key };
    this.#loadDetails();
    redraw();
  }

  async #loadDetails() {
    const opened = this.#opened;
    if (!opened) return;
    try {
      opened.entry = await this.#session.request(`directory?key=${encodeURIComponent(opened.key)}`);
      opened.error = "";
    } catch (error) {
      opened.error = error.message;
    }
    redraw();
  }

  async #read(opened) {
    delete opened.read;
    opened.read = { ...(await readValue(this.#session, opened.key)), at: Date.now() };
    return opened.read.hit ? "Cache hit on this node" : "Cache miss: the value is now cached on this node";
  }

  /** Let the user write the key whose details are `opened`, or a new key. */
  #write(opened) {
    editValue(this.#session, opened, () => {
      delete opened?.read;
      this.#loadDetails();
    });
  }

  // --- Rendering ---

  #search(event) {
    this.#searchText = event.target.value;
    clearTimeout(this.#searchTimer);
    this.#searchTimer = setTimeout(() => ignoreLostConnection(this.load()), 200);
  }

  /** Render the table. Copies of keys whose home is in `unavailableHomes` are marked as unusable. `aside` is shown beside it. */
  draw(nodes, unavailableHomes, aside) {
    const rows = [...this.#rows.values()];
    const offersLookup = this.#searchText && !this.#rows.has(this.#searchText);
    return html`
      <div class="copies">
        <section aria-labelledby="copies">
          <div class="head">
            <h2 id="copies">Copies</h2>
            <div class="right">
              <input type="search" aria-label="Search keys" placeholder="Search, or look up a key" value=${this.#searchText} onInput=${(event) => this.#search(event)} />
              <button onClick=${() => this.#write()}>Write a key…</button>
            </div>
          </div>
          ${rows.length > 0 && html`
            <div class="scroll"><table class="grid" aria-labelledby="copies">
              <thead><tr>
                <th scope="col">Key</th>
                ${nodes.map(({ id, connected }) => html`<th scope="col" class=${connected ? "" : "bad"}>${id}</th>`)}
              </tr></thead>
              <tbody>${rows.map((row) => this.#renderRow(row, nodes, unavailableHomes.has(row.home)))}</tbody>
            </table></div>`}
          ${rows.length === 0 && !this.#searchText && html`<p class="empty">${this.#isLoaded ? "No keys are cached. Write or read a key to create a copy." : "Loading…"}</p>`}
          ${offersLookup && html`
            <p>${rows.length === 0 && "No cached key matches. "}
              <button class="plain" aria-expanded=${this.#opened?.key === this.#searchText} onClick=${() => this.#toggleDetails(this.#searchText)}>Look up “${this.#searchText}” in the directory</button></p>
            ${this.#opened?.key === this.#searchText && this.#renderDetails()}`}
          ${this.#isPartial && html`<p class="more">Showing ${rows.length} of ${this.#total > rows.length ? formatNumber(this.#total) : "the"} cached keys. Search to find the others.</p>`}
        </section>
        <div class="side">
          ${aside}
          <section aria-labelledby="legend">
            <h2 id="legend">Legend</h2>
            <dl class="legend-list">${Object.entries(STATE_DESCRIPTIONS).map(([state, description]) => html`<dt><span class="cell ${state}">${state}</span></dt><dd>${description}</dd>`)}
              <dt><span class="cell I home">I</span></dt><dd>Underlined: the key's home, which stores the value and grants copies</dd>
              <dt><span class="cell I unusable">S</span></dt><dd>${UNUSABLE_DESCRIPTION}</dd>
              <dt><span class="cell I">?</span></dt><dd>${UNKNOWN_DESCRIPTION}</dd></dl>
          </section>
          <section aria-labelledby="invalidations">
            <h2 id="invalidations">Latest invalidations</h2>
            ${this.#invalidations.length === 0
              ? html`<p class="soft">None since the dashboard was opened. A write invalidates the copies on other nodes.</p>`
              : html`<ol class="invalidations">${this.#invalidations.map(({ key, by, from, at }) => html`
                  <li key="${at} ${key} ${by}"><time class="soft">${formatTime(at)}</time> <span>${key}: a write on ${by} invalidated ${from.join(", ")}</span></li>`)}</ol>`}
          </section>
        </div>
      </div>`;
  }

  #renderRow(row, nodes, isUnusable) {
    const isOpen = this.#opened?.key === row.key;
    return html`
      <tr key=${row.key} class=${isOpen ? "opened" : ""}>
        <th scope="row" class="name"><button class="plain" aria-expanded=${isOpen} onClick=${() => this.#toggleDetails(row.key)}>${row.key}</button></th>
        ${nodes.map(({ id, connected }, column) => {
          const isHome = row.home === id;
          if (!connected || !(id in row.copies || this.#answeredIds.includes(id))) return html`<td key=${id}><span class="cell I ${isHome ? "home" : ""}" title="${id}: ${UNKNOWN_DESCRIPTION}">?</span></td>`;
          const state = row.copies[id] ?? "I";
          const isStruck = isUnusable && state !== "I";
          return html`<td key=${id}>
            <span key=${row.changeCounts[id] ?? 0} class="cell ${isStruck ? "I unusable" : state} ${isHome ? "home" : ""} ${row.changeCounts[id] ? "state-changed" : ""}"
              title="${id}: ${isStruck ? UNUSABLE_DESCRIPTION : STATE_DESCRIPTIONS[state]}${isHome ? "; home of the key" : ""}">${state}</span>
            ${row.arrows.filter(({ from }) => from === id).map(({ by }) => arrow(nodes.findIndex((node) => node.id === by) - column))}
          </td>`;
        })}
      </tr>
      ${isOpen && html`<tr key="${row.key}\0" class="detail"><td colspan=${nodes.length + 1}>${this.#renderDetails()}</td></tr>`}`;
  }

  #renderDetails() {
    const { key, entry, error, read } = this.#opened;
    if (error) return html`<p class="bad" role="alert">${error}</p>`;
    if (!entry) return html`<p class="soft">…</p>`;
    const { home, owner, sharers, version, transaction } = entry;
    return html`
      <dl class="figures" aria-label="About ${key}">
        <div><dt>Home</dt><dd>${home}</dd></div>
        <div><dt>Owner</dt><dd>${owner ?? "none"}</dd></div>
        <div><dt>Sharers</dt><dd>${sharers.join(", ") || "none"}</dd></div>
        <div><dt>Version</dt><dd>${version || "no value"}</dd></div>
        ${transaction && html`<div><dt>In progress</dt><dd>${transaction.request} by ${transaction.by}${transaction.waits_for.length > 0 && `, waiting for ${transaction.waits_for.join(", ")}`}</dd></div>`}
      </dl>
      ${read && html`<p class="soft">Version ${read.version}, read at ${formatTime(read.at)}:</p><pre>${formatJson(read.value)}</pre>`}
      <p>
        <button class="small" onClick=${() => this.#session.run(() => this.#read(this.#opened))}>Read on this node</button>${" "}
        <button class="small" onClick=${() => this.#write(this.#opened)}>Write on this node…</button>
      </p>`;
  }
}

/** Render an arrow that ends in the current cell and starts `columns` to its right (left if negative). */
function arrow(columns) {
  if (!columns) return null;
  const width = Math.abs(columns) * COLUMN_WIDTH_PX;
  const [from, to] = columns > 0 ? [width, 0] : [0, width];
  return html`
    <svg class="arrow ${columns > 0 ? "right" : "left"}" width=${width} height="12" viewBox="0 0 ${width} 12" aria-hidden="true">
      <path pathLength="1" d="M${from} 1C${from} 12 ${to} 12 ${to} 2" /><path class="tip" d="M${to - 4} 6L${to} 1L${to + 4} 6" />
    </svg>`;
}
