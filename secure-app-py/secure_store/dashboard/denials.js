// The latest denied requests, grouped by identity and key. On a busy store, they leave the live audit log at once.

import { describeAction, describeTarget, merge } from "./audit.js";
import { MAX_ROWS, Table, formatTimestamp, html, pluralize, redraw } from "./kit.js";

const SEARCH_INTERVAL_MS = 15_000; // A search scans the log, and is audited itself.
const MAX_AGE_MS = 3_600_000;
const MAX_GROUPS = 8;
const REASONS = { 401: "Unauthenticated", 403: "Forbidden", 429: "Throttled" };

export class Denials {
  #session;
  #entries = []; // Newest first.
  // The last search of each node's log: {atMs, denialCount, hasGap}. `hasGap` is true if entries were missed since.
  #searches = new Map();

  constructor(session) {
    this.#session = session;
  }

  clear() {
    this.#entries = [];
    this.#searches.clear();
  }

  /** Handle a `lines` event. */
  onLines({ node, entries, missed }) {
    this.#entries = merge(this.#entries, entries.filter(({ outcome }) => outcome === "denied"));
    if (missed && this.#searches.has(node)) this.#searches.get(node).hasGap = true;
  }

  /** Handle a `state` event. Search the node's log if it has counted denials that `lines` events may have omitted. */
  async onState({ id: node, counters }) {
    const denialCount = counters && counters.forbidden + counters.unauthenticated + counters.throttled;
    const last = this.#searches.get(node);
    if (last && (!last.hasGap || last.denialCount === denialCount || Date.now() - last.atMs < SEARCH_INTERVAL_MS)) return;
    this.#searches.set(node, { atMs: Date.now(), denialCount, hasGap: false });
    try {
      this.onLines(await this.#session.request(`audit?${new URLSearchParams({ node, search: " denied ", before: 0, limit: MAX_ROWS })}`));
      redraw();
    } catch {
      this.#searches.set(node, { atMs: Date.now(), denialCount: null, hasGap: true }); // The banner reports an outage.
    }
  }

  draw() {
    const entries = this.#entries.filter(({ ts }) => this.#session.now() - Date.parse(ts) < MAX_AGE_MS);
    const groups = new Map();
    for (const entry of entries) {
      const id = [entry.who || entry.addr, entry.name, entry.action, entry.key, entry.status].join("\n");
      if (!groups.has(id)) groups.set(id, { ...entry, id, count: 0 });
      groups.get(id).count++;
    }
    return entries.length > 0 && html`
      <section aria-labelledby="denials">
        <div class="head"><h2 id="denials">Recent denials</h2><span class="soft">A sample of ${pluralize(entries.length, "request")} from the last hour</span></div>
        <${Table} label="denials" maxRows=${MAX_GROUPS} rows=${[...groups.values()].sort((a, b) => b.count - a.count)} keyOf=${({ id }) => id} columns=${[
          { title: "User", name: true, cell: ({ name, who, roles }) => html`${name || who || "anonymous"} <span class="soft">${roles && `(${roles})`}</span>` },
          { title: "Action", cell: describeAction },
          { title: "Key", name: true, cell: describeTarget },
          { title: "Reason", secondary: true, cell: ({ status }) => html`<span class="bad">${REASONS[status]}</span>` },
          { title: "Last from", secondary: true, cell: ({ addr }) => addr },
          { title: "Count", number: true, secondary: true, cell: ({ count }) => count },
          { title: "Last at", number: true, secondary: true, cell: ({ ts }) => formatTimestamp(Date.parse(ts)) },
        ]} />
      </section>`;
  }
}
