// Keys against nodes: each cell is M, E, S or I, and changes as it happens. One key can be opened.

import { FIRST, askFirst, attempt, clock, count, html, redraw, typed } from "./kit.js";

const MEANS = {
  M: "modified: the only copy, written here",
  E: "exclusive: the only copy",
  S: "shared: others may have the same",
  I: "invalid: no copy here",
};
const COLUMN = 56; // px: a node's column (cache.css)
const ARROW_MS = 1800;
const RELOAD_MS = 3000;
const REMEMBERED = 12;

export class Copies {
  #live;
  #rows = new Map(); // key -> {key, home, copies, turns, arrows}
  #total = 0;
  #sought = "";
  #isPartial = false; // the node knows more keys than it has told
  #known = ""; // who was there, with which lives of theirs
  #taken = []; // the newest invalidations: {key, by, from, at}
  #opened = null; // {key, entry, value, error}
  #reloading = 0;
  #typing = 0;
  #asked = 0;

  constructor(live) {
    this.#live = live;
  }

  /** The first hundred keys that fit the search, from the nodes themselves. */
  async load() {
    const number = ++this.#asked;
    const found = await this.#live.ask(`copies?search=${encodeURIComponent(this.#sought)}`);
    if (number !== this.#asked) return; // a newer search is under way
    this.#rows = new Map(found.keys.map((row) => [row.key, { ...row, turns: {}, arrows: [] }]));
    this.#total = found.total;
    this.#isPartial = found.next !== null;
    this.#lookUp();
    redraw();
  }

  /** The event `lines`: what has become of some copies. */
  follow({ changes, homes, more }) {
    for (const { node, key, after, by } of changes) {
      const row = this.#row(key, homes[key]);
      if (by) this.#take(key, by, node, row);
      if (!row) continue;
      row.copies[node] = after;
      row.turns[node] = (row.turns[node] ?? 0) + 1;
    }
    if (this.#opened && homes[this.#opened.key]) this.#lookUp();
    if (more) this.#reload();
  }

  /** The event `nodes`: who comes, goes or begins anew has other lines than before. */
  look({ members, figures }) {
    const known = members.map(({ id }) => `${id} ${figures[id]?.epoch}`).join();
    if (this.#known && this.#known !== known) this.#reload();
    this.#known = known;
  }

  #reload() {
    this.#reloading ||= setTimeout(async () => {
      this.#reloading = 0;
      if (this.#live.state === "live") await this.load().catch(() => {}); // the stream breaks as well, and says so
    }, RELOAD_MS);
  }

  /** The row of a key, made if it belongs to what is shown. */
  #row(key, home) {
    const known = this.#rows.get(key);
    if (known || !key.toLowerCase().includes(this.#sought.toLowerCase())) return known;
    const last = this.#isPartial && [...this.#rows.keys()].at(-1);
    if (last && key > last) return undefined;
    const row = { key, home, copies: {}, turns: {}, arrows: [] };
    this.#total++;
    this.#rows.set(key, row);
    const sorted = [...this.#rows].sort(([a], [b]) => (a < b ? -1 : 1));
    this.#isPartial ||= sorted.length > FIRST;
    this.#rows = new Map(sorted.slice(0, FIRST));
    return row;
  }

  /** Somebody has taken a copy away: an arrow for some moments, and a line to read. */
  #take(key, by, from, row) {
    const newest = this.#taken[0];
    if (newest?.key === key && newest.by === by && !newest.from.includes(from)) newest.from = [...newest.from, from].sort();
    else this.#taken = [{ key, by, from: [from], at: Date.now() }, ...this.#taken].slice(0, REMEMBERED);
    if (!row) return;
    const arrow = { by, from };
    row.arrows = [...row.arrows, arrow];
    setTimeout(() => {
      row.arrows = row.arrows.filter((each) => each !== arrow);
      redraw();
    }, ARROW_MS);
  }

  // --- one key ---------------------------------------------------------------------------------------

  #open(key) {
    this.#opened = this.#opened?.key === key ? null : { key };
    this.#lookUp();
    redraw();
  }

  async #lookUp() {
    const opened = this.#opened;
    if (!opened) return;
    try {
      opened.entry = await this.#live.ask(`directory?key=${encodeURIComponent(opened.key)}`);
      opened.error = "";
    } catch (error) {
      opened.error = error.message;
    }
    redraw();
  }

  #read(key) {
    return attempt(async () => {
      const found = await this.#live.ask(`read?key=${encodeURIComponent(key)}`, { verbatim: "value" });
      if (this.#opened?.key === key) this.#opened.value = found.value;
      return found;
    }, ({ hit }) => (hit ? "Read from this node's copy" : "Read, and kept at this node"));
  }

  async #write(key = "") {
    const given = await askFirst({
      title: key ? `Write ${key}` : "Write a key",
      text: "All other copies become invalid before the node answers.",
      action: "Write",
      fields: [
        ...(key ? [] : [{ name: "key", label: "Key", required: true }]),
        { name: "value", label: "Value", lines: true, required: true, hint: "JSON, or else it is taken as text" },
      ],
    });
    if (!given) return;
    const body = { key: key || given.key, value: typed(given.value) };
    await attempt(() => this.#live.ask("write", { method: "POST", body }), (done) => `Written: ${done.key} is at version ${done.version}`);
    if (this.#opened?.key === body.key) delete this.#opened.value;
  }

  // --- drawing -----------------------------------------------------------------------------------------

  #search(event) {
    this.#sought = event.target.value.trim();
    clearTimeout(this.#typing);
    this.#typing = setTimeout(() => this.load().catch(() => {}), 200);
  }

  draw(nodes) {
    const rows = [...this.#rows.values()];
    const exact = this.#sought && !this.#rows.has(this.#sought);
    return html`
      <div class="copies">
        <section aria-labelledby="copies">
          <div class="head">
            <h2 id="copies">Copies</h2>
            <div class="right">
              <input type="search" aria-label="Search keys" placeholder="Search, or look up a key" value=${this.#sought} onInput=${(event) => this.#search(event)} />
              <button onClick=${() => this.#write()}>Write a key…</button>
            </div>
          </div>
          ${rows.length > 0 && html`
            <div class="scroll"><table class="grid" aria-labelledby="copies">
              <thead><tr>
                <th scope="col">Key</th>
                ${nodes.map(({ id, connected }) => html`<th scope="col" class=${connected ? "" : "bad"}>${id}</th>`)}
              </tr></thead>
              <tbody>${rows.map((row) => this.#draw(row, nodes))}</tbody>
            </table></div>`}
          ${rows.length === 0 && !this.#sought && html`<p class="empty">No node has a copy of anything. Write a key, or read one.</p>`}
          ${exact && html`
            <p>${rows.length === 0 && "No copy of such a key is anywhere. "}
              <button class="plain" aria-expanded=${this.#opened?.key === this.#sought} onClick=${() => this.#open(this.#sought)}>Ask the home of “${this.#sought}”</button></p>
            ${this.#opened?.key === this.#sought && this.#details()}`}
          ${this.#total > rows.length && html`<p class="more">The first ${count(rows.length)} of ${count(this.#total)} keys with copies; search for the others.</p>`}
        </section>
        <div class="side">
          <section aria-labelledby="means">
            <h2 id="means">What the letters mean</h2>
            <dl class="means">${Object.entries(MEANS).map(([state, words]) => html`<dt><span class="cell ${state}">${state}</span></dt><dd>${words}</dd>`)}
              <dt><span class="cell I home">I</span></dt><dd>the key's home, which keeps its value and says who may have a copy</dd></dl>
          </section>
          <section aria-labelledby="taken">
            <h2 id="taken">Invalidations</h2>
            ${this.#taken.length === 0
              ? html`<p class="soft">None since this page was opened. A write takes the other copies away.</p>`
              : html`<ol class="taken">${this.#taken.map(({ key, by, from, at }) => html`
                  <li key="${at} ${key} ${by}"><time class="soft">${clock(at)}</time> <span>${key}: ${by} wrote; ${from.join(", ")} lost ${from.length > 1 ? "their copies" : "its copy"}</span></li>`)}</ol>`}
          </section>
        </div>
      </div>`;
  }

  #draw(row, nodes) {
    const isOpen = this.#opened?.key === row.key;
    return html`
      <tr key=${row.key} class=${isOpen ? "opened" : ""}>
        <th scope="row" class="name"><button class="plain" aria-expanded=${isOpen} onClick=${() => this.#open(row.key)}>${row.key}</button></th>
        ${nodes.map(({ id, connected }, at) => {
          if (!connected) return html`<td key=${id}><span class="cell I" title="${id}: not known, there is no connection to it">?</span></td>`;
          const state = row.copies[id] ?? "I";
          const isHome = row.home === id;
          return html`<td key=${id}>
            <span key=${row.turns[id] ?? 0} class="cell ${state} ${isHome ? "home" : ""} ${row.turns[id] ? "turned" : ""}"
              title="${id}: ${MEANS[state]}${isHome ? "; home of the key" : ""}">${state}</span>
            ${row.arrows.filter(({ from }) => from === id).map(({ by }) => arrow(nodes.findIndex((node) => node.id === by) - at))}
          </td>`;
        })}
      </tr>
      ${isOpen && html`<tr key="${row.key}\0" class="detail"><td colspan=${nodes.length + 1}>${this.#details()}</td></tr>`}`;
  }

  #details() {
    const { key, entry, error, value } = this.#opened;
    if (error) return html`<p class="bad" role="alert">${error}</p>`;
    if (!entry) return html`<p class="soft">…</p>`;
    const { home, owner, sharers, version, transaction } = entry;
    return html`
      <dl class="figures" aria-label="About ${key}">
        <div><dt>Home</dt><dd>${home}</dd></div>
        <div><dt>Owner</dt><dd>${owner ?? "none"}</dd></div>
        <div><dt>Sharers</dt><dd>${sharers.join(", ") || "none"}</dd></div>
        <div><dt>Version</dt><dd>${version || "no value"}</dd></div>
        ${transaction && html`<div><dt>Under way</dt><dd>${transaction.request} by ${transaction.by}${transaction.waits_for.length > 0 && `, waits for ${transaction.waits_for.join(", ")}`}</dd></div>`}
      </dl>
      ${value !== undefined && html`<pre>${JSON.stringify(value, null, 2)}</pre>`}
      <p>
        <button class="small" onClick=${() => this.#read(key)}>Read it here</button>${" "}
        <button class="small" onClick=${() => this.#write(key)}>Write it here…</button>
      </p>`;
  }
}

/** From the node that wrote, `columns` to the right (or left, if negative), to the cell that it stands in. */
function arrow(columns) {
  if (!columns) return null;
  const width = Math.abs(columns) * COLUMN;
  const [from, to] = columns > 0 ? [width, 0] : [0, width];
  const back = columns > 0 ? 5 : -5;
  return html`
    <svg class="arrow ${columns > 0 ? "right" : "left"}" width=${width} height="12" viewBox="0 0 ${width} 12" aria-hidden="true">
      <path pathLength="1" d="M${from} 1C${from} 12 ${to} 12 ${to} 2" /><path class="tip" d="M${to - 4} 6L${to} 1L${to + 4} 6" />
    </svg>`;
}
