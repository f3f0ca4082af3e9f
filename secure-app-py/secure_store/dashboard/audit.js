// The audit log section: a live view of the logs of both nodes, and a search of older entries.

import { MAX_ROWS, formatNumber, html, redraw } from "./kit.js";

const MAX_ENTRIES = 500;
const TONES = { denied: "bad", failed: "warn", unknown: "warn", system: "soft", allowed: "" };

export class AuditLog {
  #session;
  #permissions;
  #lines = []; // Newest first.
  #buffered = null; // Entries that arrived while the view is paused, or null if it is not paused.
  #missedCount = 0; // Entries that the nodes did not send, because too many were written at once.
  #query = "";
  // The results of a server-side search: {lines, before, isBusy, error}. `before` maps each node to
  // the start of its next page: 0 for the newest entries, or null if no older ones remain.
  #searchResults = null;
  #nodes = new Set();

  constructor(session, permissions) {
    this.#session = session;
    this.#permissions = permissions;
  }

  clear() {
    this.#lines = [];
    this.#missedCount = 0;
    this.#buffered = this.#searchResults = null;
  }

  /** Handle a `lines` event. Entries may be repeated after a reconnection. */
  onLines({ node, entries, missed }) {
    this.#missedCount += missed;
    this.#nodes.add(node);
    this.#permissions.onAuditEntries(entries);
    // Scrapes are dropped here, because they would otherwise displace the other entries.
    const shown = entries.filter(({ action, outcome }) => action !== "metrics" || outcome !== "allowed");
    if (this.#buffered) this.#buffered = merge(this.#buffered, shown);
    else this.#lines = merge(this.#lines, shown);
  }

  #togglePause() {
    if (this.#buffered) this.#lines = merge(this.#lines, this.#buffered);
    this.#buffered = this.#buffered ? null : [];
    redraw();
  }

  #onSearchInput(event) {
    this.#query = event.target.value;
    this.#searchResults = null;
    redraw();
  }

  /** Fetch the next page of search results from both nodes. */
  async #searchOlder() {
    const older = (this.#searchResults ??= { lines: [], before: Object.fromEntries([...this.#nodes].map((node) => [node, 0])), error: "" });
    if (older.isBusy) return;
    older.isBusy = true;
    older.error = "";
    redraw();
    try {
      const remaining = Object.entries(older.before).filter(([, before]) => before !== null);
      await Promise.all(remaining.map(async ([node, before]) => {
        const query = new URLSearchParams({ node, before, search: this.#query, limit: MAX_ROWS });
        const page = await this.#session.request(`audit?${query}`);
        older.before[node] = page.before;
        older.lines = merge(older.lines, page.entries, Infinity);
      }));
    } catch (error) {
      older.error = error.message;
    }
    older.isBusy = false;
    redraw();
  }

  draw({ may_see: { audit } }) {
    if (!audit) {
      return html`<section aria-labelledby="audit"><h2 id="audit">Audit log</h2><p class="empty">This token may not read the audit log.</p></section>`;
    }
    const query = this.#query.toLowerCase();
    const all = this.#searchResults ? merge(this.#lines, this.#searchResults.lines, Infinity) : this.#lines;
    const matches = query ? all.filter((line) => searchableText(line).toLowerCase().includes(query)) : all;
    const shown = this.#searchResults ? matches : matches.slice(0, MAX_ROWS);
    const hasOlder = !this.#searchResults || Object.values(this.#searchResults.before).some((before) => before !== null);
    return html`
      <section aria-labelledby="audit">
        <div class="head">
          <h2 id="audit">Audit log</h2>
          <span class="soft" hidden=${this.#searchResults !== null}>The newest ${MAX_ROWS} entries from the reachable nodes, except successful reads of /metrics</span>
          <div class="right">
            <button aria-pressed=${this.#buffered !== null} onClick=${() => this.#togglePause()}>${this.#buffered ? `Resume (${formatNumber(this.#buffered.length)}${this.#buffered.length < MAX_ENTRIES ? "" : "+"} new)` : "Pause"}</button>
            <input type="search" aria-label="Search the audit log" placeholder="User, action, key, outcome…" value=${this.#query} onInput=${(event) => this.#onSearchInput(event)}
              onKeyDown=${(event) => event.key === "Enter" && this.#query && this.#searchOlder()} />
          </div>
        </div>
        ${this.#missedCount > 0 && !this.#searchResults && html`<p class="warn">The live view has skipped entries during bursts (${formatNumber(this.#missedCount)} so far). A search of the whole log includes them.</p>`}
        <div class="scroll"><table class="log" aria-labelledby="audit">
          <thead><tr><th scope="col">Time</th><th scope="col">Outcome</th><th scope="col">User</th><th scope="col">Action</th><th scope="col">Key</th><th scope="col">Node</th></tr></thead>
          <tbody>${shown.map((line) => html`
            <tr key="${line.node} ${line.seq}">
              <td class="time" title=${line.ts}>${formatTime(line.ts)}</td>
              <td class=${TONES[line.outcome]}>${line.outcome}${line.status > 0 && line.outcome !== "allowed" && ` (${line.status})`}</td>
              <td>${line.who || html`<span class="soft">anonymous</span>`}${line.name && html` <span class="soft">${line.name}</span>`}</td>
              <td>${describeAction(line)}</td>
              <td class="name">${describeTarget(line)}</td>
              <td>${line.node}</td>
            </tr>`)}</tbody>
        </table></div>
        ${matches.length === 0 && html`<p class="empty">${query ? `No loaded entry contains “${this.#query}”.` : this.#nodes.size ? "No recent entries." : "…"}</p>`}
        ${query && html`<p class="more">
          ${this.#searchResults?.error && html`<span class="bad" role="alert">${this.#searchResults.error}</span>${" "}`}
          ${hasOlder
            ? html`<button disabled=${this.#searchResults?.isBusy} onClick=${() => this.#searchOlder()}>${this.#searchResults ? "Search older entries" : "Search the whole log"}</button>`
            : `The whole log of ${Object.keys(this.#searchResults.before).sort().join(" and ")} has been searched.`}</p>`}
      </section>`;
  }
}

export const describeAction = ({ action }) => action.replace(/^pair\./, "").replaceAll("_", " ");
export const describeTarget = ({ key, detail }) => html`${key} <span class="soft">${detail}</span>`;

/** Merge two lists of entries without duplicates, newest first. */
export function merge(lines, more, limit = MAX_ENTRIES) {
  const byId = new Map([...lines, ...more].map((line) => [`${line.node} ${line.seq}`, line]));
  return [...byId.values()].sort((a, b) => (a.ts === b.ts ? b.seq - a.seq : a.ts < b.ts ? 1 : -1)).slice(0, limit);
}

function searchableText({ ts, who, name, roles, action, key, addr, outcome, status, detail, request_id: request, node }) {
  return [ts, who, name, roles, action.replaceAll("_", " "), action, key, addr, outcome, status, detail, request, node].join(" ");
}

/** Format a timestamp in the user's time zone, with the date unless it is today. */
function formatTime(ts) {
  const at = new Date(ts);
  const day = at.toDateString() === new Date().toDateString() ? "" : `${at.toLocaleDateString("en-GB", { day: "numeric", month: "short" })} `;
  return day + at.toLocaleTimeString("en-GB");
}
