// The queue's dashboard. It shows the queues, the ring and the topics, or the details of the queue named in the URL fragment.

import { History } from "./charts.js";
import {
  Frame, Live, Loader, Spark, Stale, Table, confirmDialog, describePeerError, draw, formatNumber, html, nodeLink,
  parseUserValue, pluralize, redraw, runAction,
} from "./kit.js";
import { QueueDetail, formatAge, queueLink } from "./detail.js";
import { assessHealth, findProblems } from "./health.js";
import { Ring, colorOf } from "./ring.js";
import { Topics } from "./topics.js";
import { Traffic, depth } from "./traffic.js";

const HISTORY_LENGTH = 60; // number of depth samples kept per queue
const MAX_AGE_MS = 6000; // reload the queues after this time even without a change, because stuck work causes none
const RING_REFRESH_EVENTS = 20; // reload the ring after this many metrics events, even without a change

let nodes = []; // the status that each node reports
let ring = null;
let queues = { queues: [], matching: 0, messages: 0, at: 0 }; // the response of GET /overview, and the time at which it arrived
let listQuery = { search: "", by: "depth", explain: true };
let depths = new Map(); // queue name -> recent depth samples
let highlighted = null; // address of the node under the mouse pointer
let lastReplication = ""; // the replication counters of the last metrics ("figures") event, as JSON
let eventCount = 0;
let changes = ""; // the nodes' change counters when the queues were last loaded, or "" to force a reload
let detail = null; // the open queue, or null in the list view
const history = new History({ maxGapMs: 8000 });

const live = new Live({
  kinds: ["figures", "ring_change", "peer_up", "peer_down"],
  async begin() {
    changes = "";
    await Promise.all([ringLoader.now(), nodesLoader.now()]);
  },
  event(kind, data) {
    const replication = JSON.stringify(data.replication);
    if (kind !== "figures" || replication !== lastReplication || ++eventCount % RING_REFRESH_EVENTS === 0) ringLoader.soon();
    if (kind === "figures") lastReplication = replication;
    nodesLoader.soon();
    redraw();
  },
  changed: redraw,
});

const topics = new Topics(live, () => queuesLoader.now());

// Each loader's function returns the minimum delay, in milliseconds, before it may run again.
const ringLoader = new Loader(async () => {
  ring = await live.request("ring");
  return 450;
});

/** Reloads the nodes' status. The queues are reloaded if a node reports that its queues have changed. */
const nodesLoader = new Loader(async () => {
  ({ nodes } = await live.request("nodes"));
  history.record(countLeaderless() ? {} : Object.fromEntries(nodes.filter(({ status }) => status).map(({ id, status }) => [id, {
    gauges: { messages: status.messages },
    counters: status.traffic,
    epoch: `${status.incarnation}/${status.owned_partitions}`,
    clockMs: status.cluster_ms,
  }])));
  const counters = nodes.map(({ status }) => [status?.incarnation, status?.owned_partitions, status?.changes]).join();
  const activeLoader = detail?.loader ?? queuesLoader;
  if (!changes) await activeLoader.now();
  else if (counters !== changes || isOld(detail?.stats)) activeLoader.soon();
  else detail?.sample();
  if (!queues.at || isOld(queues)) queuesLoader.soon(); // The banner needs the list in both views.
  if (!detail && counters !== changes) topics.loader.soon();
  changes = counters;
  depths = new Map(queues.queues.map((queue) => [queue.queue, depthHistory(queue).slice(-HISTORY_LENGTH)]));
  return queues.cpu_ms > 10 && !detail ? 2900 : 900; // Poll less often when listing the queues is expensive.
});

const queuesLoader = new Loader(async (isCurrent) => {
  const idle = ring?.nodes.filter((node) => !node.owned).map((node) => node.id ?? node.addr) ?? [];
  const response = await live.request(`overview?${new URLSearchParams(listQuery)}`);
  if (isCurrent()) {
    for (const node of idle) delete response.missing?.[node]; // A node that leads no partition has no queues.
    queues = { ...response, at: performance.now() };
    // Keep polling, because no event reports that a rate has dropped or that a slow node has recovered.
    const hasRates = response.queues.some((queue) => queue.stored_per_s || queue.acked_per_s || queue.failed_per_s);
    if (!detail && (hasRates || Object.keys(response.missing).length)) queuesLoader.soon();
  }
  return Math.max(900, 300 * response.cpu_ms); // Use 0.3% of a core, which leaves some of the 1% budget for I/O and node status.
});

const isOld = (response) => performance.now() - response?.at > MAX_AGE_MS;
const depthHistory = (queue) => [...(depths.get(queue.queue) ?? []), depth(queue)];
const formatOptional = (value) => (Number.isFinite(value) ? formatNumber(value) : "");
const countLeaderless = () => ring?.partitions.filter((partition) => !partition.owner).length ?? 0;
const nameOf = (addr) => ring?.nodes.find((node) => node.addr === addr)?.id ?? addr;

/** Show the queue named in the URL fragment, or the list view if the fragment is empty. */
function openFromUrl() {
  let name = location.hash.slice(1);
  try {
    name = decodeURIComponent(name);
  } catch {
    // The fragment is not percent-encoded, for example "#50%". Use it as it is.
  }
  detail?.close();
  detail = name ? new QueueDetail(live, name) : null;
  if (live.state === "live") (detail?.loader ?? queuesLoader).now();
  if (live.state === "live" && !name) topics.loader.now();
  scrollTo(0, 0);
  redraw();
}
addEventListener("hashchange", openFromUrl);

// --- Ring --------------------------------------------------------------------------------------------

function RingAndNodes() {
  if (!ring) return null;
  const status = new Map(nodes.map((node) => [node.id, node]));
  const stateCell = (node) => {
    const { error } = status.get(node.id ?? node.addr) ?? {};
    if (error) return html`<span class="tag bad">Unreachable</span> <span class="bad">${describePeerError(error)}</span>`;
    return html`<span class="tag soft">${{ member: "Member", joining: "Joining", leaving: "Leaving" }[node.state]}</span>`;
  };
  const { change } = ring;
  const copies = Math.min(ring.replication_factor, ring.nodes.length);
  const leaderless = countLeaderless();
  return html`
    <section aria-labelledby="ring">
      <div class="head"><h2 id="ring">Ring</h2>
        <span role="status" class=${leaderless ? "bad" : "soft"}>
          ${change
            ? `${nameOf(change.addr)} ${change.kind === "join" ? "is joining" : "is leaving"}: ${change.moved} of ${change.partitions} partitions have moved`
            : leaderless ? `${leaderless} of ${ring.partitions.length} partitions have no owner` : `${copies} ${copies === 1 ? "replica" : "replicas"} of each partition`}
        </span>
      </div>
      <div class="ring-and-nodes">
        <${Ring} ring=${ring} highlighted=${highlighted} />
        <${Table} label="nodes" rows=${ring.nodes} keyOf=${(node) => node.addr} columns=${[
          { title: "Node", cell: (node) => html`
            <span onMouseEnter=${() => { highlighted = node.addr; redraw(); }} onMouseLeave=${() => { highlighted = null; redraw(); }}>
              <span class="swatch" style=${{ background: colorOf(node.position) }}></span>${nodeLink(node.id ?? node.addr, `${location.protocol}//${node.addr}`)}
            </span>` },
          { title: "Leads", cell: (node) => pluralize(node.owned, "partition") },
          { title: "State", cell: stateCell },
        ]} />
      </div>
    </section>`;
}

// --- Queue list --------------------------------------------------------------------------------------

const sortableColumn = (order, title, options) => ({
  title, sorted: listQuery.by === order, ...options,
  sort: () => { listQuery = { ...listQuery, by: order }; queuesLoader.now(); },
});

const Queues = () => html`
  <section aria-labelledby="queues">
    <div class="head"><h2 id="queues">Queues</h2>
      <span class="soft" hidden=${!queues.at}>${pluralize(queues.messages, "message")} in ${pluralize(queues.matching, "queue")}</span>
      <span class="right"><button onClick=${() => send("")}>Send a message…</button></span>
    </div>
    ${countLeaderless() > 0 && html`<p class="warn">The queues of partitions without an owner are missing from this list. Their messages remain on disk.</p>`}
    ${Object.entries(queues.missing ?? {}).map(([node, reason]) => html`<p class="warn">Cannot list the queues of ${node}: ${describePeerError(reason)}</p>`)}
    <${Table} label="queues" rows=${queues.queues} keyOf=${(queue) => queue.queue} total=${queues.matching} isLoaded=${queues.at > 0} empty="No queues yet. Sending a message creates one."
      search=${(search) => { listQuery = { ...listQuery, search }; queuesLoader.now(); }} columns=${[
        sortableColumn("name", "Queue", { name: true, cell: ({ queue, cause }) => html`
          ${queueLink(queue)}${queue.endsWith(".dead") && html` <span class="tag warn">dead letters</span>`}
          ${cause && html`<div class="cause warn">${cause}</div>`}` }),
        sortableColumn("depth", "Messages", { number: true, cell: (queue) => formatNumber(depth(queue)) }),
        { title: "Ready", number: true, secondary: true, cell: (queue) => formatNumber(queue.ready) },
        { title: "In flight", number: true, secondary: true, cell: (queue) => formatNumber(queue.in_flight) },
        { title: "Delayed", number: true, secondary: true, cell: (queue) => formatNumber(queue.delayed) },
        sortableColumn("age", "Oldest", { number: true, cell: (queue) => formatAge(queue.oldest_age_ms, queues.at) }),
        { title: "Consumers", number: true, secondary: true, cell: (queue) => formatOptional(queue.consumers) },
        sortableColumn("rate", "Arrivals/s", { number: true, secondary: true, cell: (queue) => formatOptional(queue.stored_per_s) }),
        { title: "Acks/s", number: true, cell: (queue) => formatOptional(queue.acked_per_s) },
        { title: "Failures/s", number: true, secondary: true, cell: (queue) => formatOptional(queue.failed_per_s) },
        { title: "Trend", secondary: true, cell: (queue) => html`<${Spark} values=${depthHistory(queue)} label="Messages in ${queue.queue}" />` },
      ]} />
  </section>`;

async function send(queue) {
  const form = await confirmDialog({
    title: queue ? `Send a message to ${queue}` : "Send a message",
    fields: [
      ...(queue ? [] : [{ name: "queue", label: "Queue", required: true }]),
      { name: "body", label: "Body", lines: true, required: true, hint: "Input that is not valid JSON is sent as a string." },
      { name: "delay", label: "Delay in seconds", type: "number", value: "0" },
    ],
    action: "Send",
  });
  if (!form) return;
  const body = { queue: queue || form.queue, body: parseUserValue(form.body), delay_ms: Math.round(1000 * form.delay) };
  await runAction(() => live.request("produce", { method: "POST", body }), ({ id }) => `Stored in ${body.queue} as ${id}`);
  (detail?.loader ?? queuesLoader).now();
}

openFromUrl();
draw(() => html`
  <${Frame} name="Message queue" node=${nodes[0]?.id} live=${live} health=${assessHealth(ring, nodes, live.readiness.isReady)} problems=${findProblems(queues.stalled, detail?.name)}>
    <${Stale} when=${live.readiness.hasResult && !live.readiness.isSilent && !live.readiness.isReady} reason="this node is not ready, so its view may be outdated">
      ${detail?.render(nameOf, send) ?? html`
        <${Traffic} history=${history} scope="Cluster" depths=${[{ label: "Stored", value: "messages" }]} />
        <${Queues} /><${RingAndNodes} />${topics.render()}`}
    <//>
  <//>`);
