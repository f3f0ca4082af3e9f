// The cluster's charts, and the table of per-node metrics: occupancy, hit ratio, latency and request rate.

import { Chart, History } from "./charts.js";
import { Bar, Spark, formatNumber, html, nodeLink } from "./kit.js";

const HISTORY_S = 120; // Time span of the sparklines.

const hitRatio = ({ hits, misses }) => (100 * hits) / (hits + misses);
const formatRate = (rate) => (Number.isFinite(rate) ? formatNumber(rate) : "–");
const RATIOS = [
  { label: "Reads at nodes", value: hitRatio },
  { label: "With near caches", value: ({ hits, nearHits, misses }) => hitRatio({ hits: hits + nearHits, misses }), color: "c3" },
];
const INVALIDATIONS = [{ label: "Invalidated copies", value: "invalidations", color: "c2" }, { label: "Writes", value: "writes", color: "c1" }];

export class NodeMetrics {
  me = "";
  nodes = []; // {id, url, connected, state}
  backups = null; // {state, view, copies}
  figures = {}; // node ID -> its latest counters
  #cluster = new History();
  #histories = new Map(); // node ID -> History
  #hasNearCaches = false; // Whether a client uses a near cache, or has used one since the nodes started.

  /** Handle a `nodes` event, which lists the members and their current counters. */
  update({ me, members, backups, figures }) {
    this.me = me;
    this.backups = backups;
    this.nodes = members
      .map((member) => ({ ...member, id: member.id ?? member.url }))
      .sort((a, b) => a.id.localeCompare(b.id, "en", { numeric: true }));
    this.figures = figures;
    this.#hasNearCaches = Object.values(figures).some((node) => node.near_clients || node.near_hits);
    const sources = Object.entries(figures).map(([id, node]) => [id, toSource(node)]);
    this.#cluster.record(Object.fromEntries(sources));
    this.#histories = new Map(sources.map(([id]) => [id, this.#histories.get(id) ?? new History()]));
    for (const [id, source] of sources) this.#histories.get(id).record({ [id]: source });
  }

  draw() {
    const count = this.#histories.size;
    const scope = count > 0 && count < this.nodes.length ? `${count} of ${this.nodes.length} nodes` : "Cluster";
    const ratios = this.#hasNearCaches ? RATIOS : RATIOS.slice(0, 1);
    return html`
      <div class="charts">
        <${Chart} key=${ratios.length} title="Hit ratio" scope=${scope} unit="%" max=${100} history=${this.#cluster} series=${ratios} />
        <${Chart} title="Invalidations" scope=${scope} unit="/s" history=${this.#cluster} series=${INVALIDATIONS} />
      </div>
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
    if (!this.#hasNearCaches) return null;
    return html`
      <section aria-labelledby="near">
        <div class="head"><h2 id="near">Near caches</h2><span class="soft">Copies in the clients' processes</span></div>
        <div class="scroll"><table aria-labelledby="near">
          <thead><tr>
            <th scope="col">Home</th><th scope="col" class="number">Clients</th>
            <th scope="col" class="number">Copies</th><th scope="col" class="number">Hits/s</th>
          </tr></thead>
          <tbody>${this.nodes.filter(({ id }) => this.#histories.has(id)).map(({ id }) => {
            const now = this.figures[id];
            const cells = [now.near_clients, now.near_copies, this.#histories.get(id).latest.nearHits].map((value) => html`<td class="number">${formatRate(value)}</td>`);
            return html`<tr key=${id}><th scope="row">${id}</th>${cells}</tr>`;
          })}</tbody>
        </table></div>
      </section>`;
  }

  #renderRow({ id, url, connected }) {
    const name = html`<th scope="row">${id === this.me ? html`<strong>${id}</strong>` : nodeLink(id, url)}</th>`;
    const history = this.#histories.get(id);
    if (!history) {
      return html`<tr key=${id}>${name}<td colspan="5" class=${connected ? "soft" : "bad"}>${connected ? "…" : `Unreachable from ${this.me}`}</td></tr>`;
    }
    const now = this.figures[id];
    const { hits, misses, writes } = history.latest;
    return html`
      <tr key=${id}>
        ${name}
        <td class="secondary"><div class="trend"><span class="now">${formatNumber(now.lines)} of ${formatNumber(now.capacity)}</span>
          <${Bar} value=${now.lines} max=${now.capacity} label="${now.lines} of ${now.capacity} lines" /></div></td>
        <td>${renderTrend(history, hitRatio, { unit: "%", max: 100, label: `Hit ratio at ${id}` })}</td>
        <td title=${describeP99(now.miss_ms)}>${renderTrend(history, ({ missMs }) => missMs, { unit: " ms", label: `Miss latency at ${id}` })}</td>
        <td title=${describeP99(now.write_ms)}>${renderTrend(history, ({ writeMs }) => writeMs, { unit: " ms", label: `Write latency at ${id}` })}</td>
        <td class="number secondary">${formatRate(hits + misses + writes)}</td>
      </tr>`;
  }
}

/** Convert a node's figures to a source of `History`. The latencies are medians, so their sum has no meaning. */
function toSource({ hits, misses, writes, epoch, ...node }) {
  return {
    counters: { hits, misses, writes, nearHits: node.near_hits, invalidations: node.invalidations_received },
    gauges: { missMs: node.miss_ms?.p50, writeMs: node.write_ms?.p50 },
    clockMs: node.clock_ms,
    epoch,
  };
}

const describeP99 = (latency) => latency && `p99 ${latency.p99} ms`;

/** Render a sparkline and its newest value, skipping the seconds without requests. */
function renderTrend(history, valueOf, spark) {
  const recent = history.points.filter(({ atMs }) => Date.now() - atMs <= 1000 * HISTORY_S);
  const values = recent.map((point) => valueOf(point.values)).filter(Number.isFinite);
  if (values.length === 0) return "–";
  return html`<div class="trend"><span class="now">${formatNumber(values.at(-1))}${spark.unit}</span><${Spark} values=${values} ...${spark} /></div>`;
}
