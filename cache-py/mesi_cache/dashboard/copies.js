// A live table of keys by nodes. Each cell shows the MESI state of one node's copy of a key.
// Selecting a key expands its directory entry.

import { KeyDetails } from "./details.js";
import { editValue } from "./editor.js";
import { Denied, Loader, MAX_ROWS, formatNumber, html, redraw } from "./kit.js";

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

export class Copies {
  #session;
  #rows = new Map(); // key -> {key, home, copies, changeCounts, arrows}
  #total = 0; // The homes' count of the matching keys at the last load. It can include copies that were just dropped.
  #answeredIds = []; // The nodes whose copies the last load included.
  #isLoaded = false;
  #searchText = "";
  #isPartial = false; // True if more keys match than the node returned.
  #memberSignature = ""; // The members' IDs and epochs, used to detect restarts.
  #details = null; // The `KeyDetails` that are open.
  #lateEvents = null; // During a load, the `lines` events that its response may not include.
  #loader;
  #searchTimer = 0;

  constructor(session) {
    this.#session = session;
    this.#loader = new Loader(session, (isCurrent) => this.#fetchRows(isCurrent));
  }

  /** Fetch the first 100 keys that match the search text. */
  load() {
    return this.#loader.now();
  }

  async #fetchRows(isCurrent) {
    const startedMs = performance.now();
    const lateEvents = (this.#lateEvents = []);
    try {
      const response = await this.#session.request(`copies?search=${encodeURIComponent(this.#searchText)}`);
      if (isCurrent()) this.#replaceRows(response, lateEvents);
    } finally {
      if (isCurrent()) this.#lateEvents = null;
    }
    return Math.max(RELOAD_MS, 10 * (performance.now() - startedMs)); // Every node scans all of its lines, however few keys match.
  }

  #replaceRows({ keys, total, answered, next }, lateEvents) {
    const openedRow = this.#rows.get(this.#details?.key);
    this.#rows = new Map(keys.map((row) => [row.key, { ...row, changeCounts: {}, arrows: [] }]));
    this.#total = total;
    this.#answeredIds = answered;
    this.#isLoaded = true;
    this.#isPartial = next !== null;
    if (openedRow) this.#findOrCreateRow(openedRow.key, openedRow.home);
    for (const event of lateEvents) this.#updateRows(event);
  }

  /** Handle a `lines` event, which lists state changes of copies. */
  applyChanges(event) {
    this.#lateEvents?.push(event);
    this.#updateRows(event);
    if (this.#details && Object.hasOwn(event.homes, this.#details.key)) this.#details.refresh();
    // The event omitted some changes, or the number of keys beyond the table may have changed.
    if (event.more || this.#isPartial) this.#loader.soon();
  }

  #updateRows({ changes, homes }) {
    for (const { node, key, after, by } of changes) {
      const row = this.#findOrCreateRow(key, homes[key]);
      if (!row) continue;
      if (by) showArrow(row, { by, from: node });
      row.copies[node] = after;
      row.changeCounts[node] = (row.changeCounts[node] ?? 0) + 1;
    }
    this.#dropUncachedRows();
  }

  /** Handle a `nodes` event, which arrives every second. */
  update({ members, figures }) {
    // A restart, a failover and a membership change drop lines without an event.
    const signature = members.map(({ id }) => `${id} ${figures[id]?.epoch}`).join();
    if (this.#memberSignature && this.#memberSignature !== signature) this.#loader.soon();
    if (members.some(({ id, connected }) => connected && !this.#answeredIds.includes(id))) this.#loader.soon();
    this.#memberSignature = signature;
    this.#dropUncachedRows();
    // An owner's write and an expiry change the version, but no state of a copy.
    if (this.#details?.key === this.#searchText || this.#rows.has(this.#details?.key)) this.#details.refresh();
  }

  /** Remove the keys without a copy. A row with an arrow stays, because the writer may report its copy later. */
  #dropUncachedRows() {
    for (const { key, copies, arrows } of this.#rows.values()) {
      if (key !== this.#details?.key && arrows.length === 0 && Object.values(copies).every((state) => state === "I")) this.#rows.delete(key);
    }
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

  #toggleDetails(key) {
    this.#details = this.#details?.key === key ? null : new KeyDetails(this.#session, key);
    redraw();
  }

  // --- Rendering ---

  #search(event) {
    this.#searchText = event.target.value;
    clearTimeout(this.#searchTimer);
    this.#searchTimer = setTimeout(() => this.load(), 200);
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
              ${!this.#session.lacks("write") && html`<button onClick=${() => editValue(this.#session)}>Write a key…</button>`}
            </div>
          </div>
          <${Denied} session=${this.#session} actions=${{ write: "write keys" }} />
          ${rows.length > 0 && html`
            <div class="scroll"><table class="grid" aria-labelledby="copies">
              <thead><tr>
                <th scope="col">Key</th>
                ${nodes.map(({ id, connected }) => html`<th scope="col" class=${connected ? "" : "bad"}>${id}</th>`)}
              </tr></thead>
              <tbody>${rows.map((row) => this.#renderRow(row, nodes, unavailableHomes.has(row.home)))}</tbody>
            </table></div>`}
          ${rows.length === 0 && !this.#searchText && html`<p class="empty">${this.#isLoaded && !this.#isPartial ? "No keys are cached. Write or read a key to create a copy." : "Loading…"}</p>`}
          ${offersLookup && html`
            <p>${rows.length === 0 && "No cached key matches. "}
              <button class="plain" aria-expanded=${this.#details?.key === this.#searchText} onClick=${() => this.#toggleDetails(this.#searchText)}>Look up “${this.#searchText}” in the directory</button></p>
            ${this.#details?.key === this.#searchText && this.#details.draw()}`}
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
        </div>
      </div>`;
  }

  #renderRow(row, nodes, isUnusable) {
    const isOpen = this.#details?.key === row.key;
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
            ${row.arrows.filter(({ from }) => from === id).map(({ by }) => renderArrow(nodes.findIndex((node) => node.id === by) - column))}
          </td>`;
        })}
      </tr>
      ${isOpen && html`<tr key="${row.key}\0" class="detail"><td colspan=${nodes.length + 1}>${this.#details.draw()}</td></tr>`}`;
  }
}

/** Briefly show an arrow in `row`. It points from the requesting node `arrow.by` to the invalidated copy on `arrow.from`. */
function showArrow(row, arrow) {
  row.arrows = [...row.arrows, arrow];
  setTimeout(() => {
    row.arrows = row.arrows.filter((shownArrow) => shownArrow !== arrow);
    redraw();
  }, ARROW_MS);
}

/** Render an arrow that ends in the current cell and starts `columns` to its right (left if negative). */
function renderArrow(columns) {
  if (!columns) return null;
  const width = Math.abs(columns) * COLUMN_WIDTH_PX;
  const [from, to] = columns > 0 ? [width, 0] : [0, width];
  return html`
    <svg class="arrow ${columns > 0 ? "right" : "left"}" width=${width} height="12" viewBox="0 0 ${width} 12" aria-hidden="true">
      <path pathLength="1" d="M${from} 1C${from} 12 ${to} 12 ${to} 2" /><path class="tip" d="M${to - 4} 6L${to} 1L${to + 4} 6" />
    </svg>`;
}
