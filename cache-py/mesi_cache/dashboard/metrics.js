// The table of per-node metrics: occupancy, hit ratio, latency and request rate.

import { Bar, Spark, formatNumber, html, nodeLink } from "./kit.js";

const HISTORY_S = 120; // Time span of the sparklines.
const RATIO_WINDOW_S = 10; // Window of the hit ratio. A single second may contain too few reads.

export class NodeMetrics {
  me = "";
  nodes = []; // {id, url, connected, state}
  backups = null; // {state, view, copies}
  #history = new Map(); // node ID -> one sample of its counters per second

  /** Handle a `nodes` event, which lists the members and their current counters. */
  update({ me, members, backups, figures }) {
    this.me = me;
    this.backups = backups;
    this.nodes = members
      .map((member) => ({ ...member, id: member.id ?? member.url }))
      .sort((a, b) => a.id.localeCompare(b.id, "en", { numeric: true }));
    for (const { id } of this.nodes) {
      const now = figures[id];
      let history = this.#history.get(id);
      if (!now) {
        this.#history.delete(id);
        continue;
      }
      if (history && requestCount(now) < requestCount(history.at(-1))) history = undefined; // The node restarted and reset its counters.
      this.#history.set(id, [...(history ?? []), now].slice(-HISTORY_S - RATIO_WINDOW_S));
    }
  }

  draw() {
    return html`
      <section aria-labelledby="nodes">
        <div class="head"><h2 id="nodes">Nodes</h2><span class="soft">Last two minutes</span></div>
        <div class="scroll"><table aria-labelledby="nodes" class="nodes">
          <thead><tr>
            <th scope="col">Node</th><th scope="col" class="secondary">Lines</th><th scope="col">Hit ratio</th>
            <th scope="col">Miss latency</th><th scope="col">Write latency</th><th scope="col" class="number secondary">Requests/s</th>
          </tr></thead>
          <tbody>${this.nodes.map((node) => this.#renderRow(node))}</tbody>
        </table></div>
      </section>
      ${this.#renderNearCaches()}`;
  }

  /** Render the copies that each node has lent to clients, once any client has used a near cache. */
  #renderNearCaches() {
    const homes = this.nodes.map(({ id }) => [id, this.#history.get(id)]).filter(([, history]) => history);
    if (!homes.some(([, history]) => history.some((sample) => sample.near_clients))) return null;
    return html`
      <section aria-labelledby="near">
        <div class="head"><h2 id="near">Near caches</h2><span class="soft">Copies in the clients' processes</span></div>
        <div class="scroll"><table aria-labelledby="near">
          <thead><tr>
            <th scope="col">Home</th><th scope="col" class="number">Clients</th>
            <th scope="col" class="number">Copies</th><th scope="col" class="number">Hits/s</th>
          </tr></thead>
          <tbody>${homes.map(([id, history]) => {
            const now = history.at(-1);
            const hitRate = Math.max(0, now.near_hits - (history.at(-2) ?? now).near_hits);
            const cells = [now.near_clients, now.near_copies, hitRate].map((value) => html`<td class="number">${formatNumber(value)}</td>`);
            return html`<tr key=${id}><th scope="row">${id}</th>${cells}</tr>`;
          })}</tbody>
        </table></div>
      </section>`;
  }

  #renderRow({ id, url, connected }) {
    const name = html`<th scope="row">${id === this.me ? html`<strong>${id}</strong>` : nodeLink(id, url)}</th>`;
    const history = this.#history.get(id);
    if (!history) {
      return html`<tr key=${id}>${name}<td colspan="5" class=${connected ? "soft" : "bad"}>${connected ? "…" : `Unreachable from ${this.me}`}</td></tr>`;
    }
    const now = history.at(-1);
    const ratios = hitRatios(history);
    const requestRate = history.length > 1 ? requestCount(now) - requestCount(history.at(-2)) : 0;
    return html`
      <tr key=${id}>
        ${name}
        <td class="secondary"><div class="trend"><span class="now">${formatNumber(now.lines)} of ${formatNumber(now.capacity)}</span>
          <${Bar} value=${now.lines} max=${now.capacity} label="${now.lines} of ${now.capacity} lines" /></div></td>
        <td><div class="trend"><span class="now">${ratios.length ? `${formatNumber(ratios.at(-1))} %` : "–"}</span>
          <${Spark} values=${ratios} max=${100} unit=" %" label="Hit ratio at ${id}" /></div></td>
        <td>${renderLatency(history, "miss_ms", `Miss latency at ${id}`)}</td>
        <td>${renderLatency(history, "write_ms", `Write latency at ${id}`)}</td>
        <td class="number secondary">${formatNumber(requestRate)}</td>
      </tr>`;
  }
}

/** Return the number of reads and writes that a node had served at the time of a sample. */
function requestCount({ hits, misses, writes }) {
  return hits + misses + writes;
}

/** Return the hit ratio in percent over a sliding window, skipping windows without reads. */
function hitRatios(history) {
  const ratios = [];
  for (let index = 1; index < history.length; index++) {
    const from = history[Math.max(0, index - RATIO_WINDOW_S)];
    const hits = history[index].hits - from.hits;
    const reads = hits + history[index].misses - from.misses;
    if (reads) ratios.push((100 * hits) / reads);
  }
  return ratios.slice(-HISTORY_S);
}

/** Render the median latency as a sparkline, with the latest p50 and p99 as text. */
function renderLatency(history, kind, label) {
  const samples = history.map((second) => second[kind]).filter(Boolean).slice(-HISTORY_S);
  const newest = samples.at(-1);
  if (!newest) return "–";
  return html`<div class="trend">
    <span class="now" title="p50 ${newest.p50} ms, p99 ${newest.p99} ms">${formatNumber(newest.p50)} ms</span>
    <${Spark} values=${samples.map((sample) => sample.p50)} unit=" ms" label=${label} />
  </div>`;
}
