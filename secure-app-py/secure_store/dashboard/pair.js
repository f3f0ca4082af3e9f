// The two nodes: which is the primary, and how far the replica is.

import { Spark, count, html, lasting } from "./kit.js";

const HISTORY = 120; // seconds that are drawn
const OVER = 10; // seconds that a rate is taken over
const SILENT_MS = 4000; // a node tells its state every second

export class Pair {
  #states = new Map(); // node -> {…GET /status, at}
  #written = []; // the newest record of the pair, second by second

  take(state) {
    this.#states.set(state.id, { ...state, at: Date.now() });
    if (state.role === "primary") this.#written = [...this.#written, state.last_seq].slice(-HISTORY - OVER);
  }

  draw(me) {
    const here = this.#states.get(me);
    if (!here) return null;
    const other = this.#states.get(here.peer.id);
    const isHeard = other && Date.now() - other.at < SILENT_MS;
    const away = here.peer.id || here.peer.url ? { id: here.peer.id || "the other node", url: here.peer.url } : null;
    const both = [here, isHeard ? other : away].filter(Boolean);
    if (both[1]?.role === "primary" || here.role === "replica") both.reverse();
    const [primary, replica] = both;
    const rates = this.#written.map((seq, at) => Math.max(0, seq - this.#written[Math.max(0, at - OVER)]) / Math.min(at, OVER)).slice(1).slice(-HISTORY);
    return html`
      <section aria-labelledby="pair">
        <div class="head"><h2 id="pair">The pair</h2><span class="soft">${MODES[here.mode]}</span></div>
        <div class="pair">
          ${node(primary, me)}
          ${replica && html`${link(here, primary, replica, isHeard)}${node(replica, me)}`}
          <div class="rate"><span class="label">Records a second</span><${Spark} values=${rates} what="Records written a second" /></div>
        </div>
      </section>`;
  }
}

const MODES = {
  available: "goes on alone while one is away",
  strict: "writes only while both are there",
};

function node({ id, url, role, last_seq: seq, audit }, me) {
  return html`
    <div class="node">
      <div>${id === me ? html`<strong>${id}</strong>` : html`<a href="${url}/">${id}</a>`} <span class="tag ${role === "primary" ? "strong" : ""}">${role ?? "away"}</span></div>
      <div class="soft">${seq === undefined ? "says nothing" : `record ${count(seq)}`}</div>
      ${audit?.failure && html`<div class="bad">audit log: ${audit.failure}</div>`}
    </div>`;
}

/** What is between them, in words and as a line that is whole or broken. */
function link(here, primary, replica, isHeard) {
  const [tone, words] = distance(here, primary, replica, isHeard);
  return html`<div class="link ${tone}"><span>${words}</span><i aria-hidden="true"></i></div>`;
}

function distance(here, primary, replica, isHeard) {
  const silent = here.last_contact_ms_ago === null ? "" : `, last heard of ${lasting(here.last_contact_ms_ago)} ago`;
  if (here.link === "down") return ["bad", `${here.refused ?? here.apart ?? "no connection"}${silent}`];
  if (!isHeard) return ["warn", "connected"];
  const behind = primary.replica_lag ?? primary.last_seq - replica.last_seq;
  if (primary.in_step && !primary.degraded) return ["good", behind > 0 ? `in step, ${count(behind)} on the way` : "in step"];
  return ["warn", behind > 0 ? `catching up: ${count(behind)} records behind` : "catching up"];
}
