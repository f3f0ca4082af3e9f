// What each node counts: how often a read finds its copy, and how long calls take.

import { Bar, Spark, count, html } from "./kit.js";

const HISTORY = 120; // seconds that are drawn
const OVER = 10; // seconds that a share is taken over: one alone may have a single read

export class Figures {
  me = "";
  nodes = []; // {id, url, connected}
  #past = new Map(); // node -> what it has counted, second by second

  /** The event `nodes`: who is there, and what each counts. */
  take({ me, members, figures }) {
    this.me = me;
    this.nodes = members
      .map((member) => ({ ...member, id: member.id ?? member.url }))
      .sort((a, b) => a.id.localeCompare(b.id, "en", { numeric: true }));
    for (const { id } of this.nodes) {
      const now = figures[id];
      let past = this.#past.get(id);
      if (!now) {
        this.#past.delete(id);
        continue;
      }
      if (past?.at(-1).epoch !== now.epoch) past = undefined; // it counts anew
      this.#past.set(id, [...(past ?? []), now].slice(-HISTORY - OVER));
    }
  }

  draw() {
    return html`
      <section aria-labelledby="nodes">
        <div class="head"><h2 id="nodes">Nodes</h2><span class="soft">the last two minutes</span></div>
        <div class="scroll"><table aria-labelledby="nodes" class="nodes">
          <thead><tr>
            <th scope="col">Node</th><th scope="col" class="spare">Lines</th><th scope="col">Reads that hit</th>
            <th scope="col">A miss takes</th><th scope="col">A write takes</th><th scope="col" class="number spare">Calls a second</th>
          </tr></thead>
          <tbody>${this.nodes.map((node) => this.#node(node))}</tbody>
        </table></div>
      </section>`;
  }

  #node({ id, url, connected }) {
    const name = html`<th scope="row">${id === this.me ? html`<strong>${id}</strong>` : html`<a href="${url}/">${id}</a>`}</th>`;
    const past = this.#past.get(id);
    if (!past) {
      return html`<tr key=${id}>${name}<td colspan="5" class=${connected ? "soft" : "bad"}>${connected ? "…" : `${this.me} has no connection to it`}</td></tr>`;
    }
    const now = past.at(-1);
    const hits = shares(past);
    const calls = past.length > 1 ? now.hits + now.misses + now.writes - past.at(-2).hits - past.at(-2).misses - past.at(-2).writes : 0;
    return html`
      <tr key=${id}>
        ${name}
        <td class="spare"><div class="over-time"><span class="now">${count(now.lines)} of ${count(now.capacity)}</span>
          <${Bar} value=${now.lines} most=${now.capacity} what="${now.lines} of ${now.capacity} lines" /></div></td>
        <td><div class="over-time"><span class="now">${hits.length ? `${count(hits.at(-1))} %` : "–"}</span>
          <${Spark} values=${hits} most=${100} unit=" %" what="Reads that hit at ${id}" /></div></td>
        <td>${spans(past, "miss_ms", `A miss at ${id}`)}</td>
        <td>${spans(past, "write_ms", `A write at ${id}`)}</td>
        <td class="number spare">${count(calls)}</td>
      </tr>`;
  }
}

/** Hits of a hundred reads, for each second with reads in the ten up to it. */
function shares(past) {
  const found = [];
  for (let at = 1; at < past.length; at++) {
    const from = past[Math.max(0, at - OVER)];
    const hits = past[at].hits - from.hits;
    const reads = hits + past[at].misses - from.misses;
    if (reads) found.push((100 * hits) / reads);
  }
  return found.slice(-HISTORY);
}

/** Median latencies as a line, the newest and its 99th percentile in words. */
function spans(past, kind, what) {
  const known = past.map((second) => second[kind]).filter(Boolean).slice(-HISTORY);
  const newest = known.at(-1);
  if (!newest) return "–";
  return html`<div class="over-time">
    <span class="now" title="median ${newest.p50} ms, 99 of 100 within ${newest.p99} ms">${count(newest.p50)} ms</span>
    <${Spark} values=${known.map((span) => span.p50)} unit=" ms" what=${what} />
  </div>`;
}
