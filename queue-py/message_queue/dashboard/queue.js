// The queue's dashboard. It shows the ring, the queues and the topics, or the details of the queue named in the URL fragment.

import {
  Frame, Live, Loader, MAX_ROWS, Spark, Stale, Table, confirmDialog, describePeerError, draw, focus, formatBytes,
  formatDuration, formatNumber, formatTimestamp, html, nodeLink, parseUserValue, pluralize, redraw, runAction,
} from "./kit.js";
import { assessHealth } from "./health.js";
import { Ring, colorOf } from "./ring.js";
import { Topics } from "./topics.js";

const HISTORY_LENGTH = 60; // number of depth samples kept per queue
const INITIAL_PEEK_LIMIT = 20; // number of messages shown initially
const MAX_INLINE_CHARS = 100; // longer JSON bodies are pretty-printed
const MAX_PREVIEW_CHARS = 2000; // longer bodies are truncated until the user expands them
const RING_REFRESH_EVENTS = 20; // reload the ring after this many metrics events, even without a change

let nodes = []; // the status that each node reports
let ring = null;
let queues = { queues: [], matching: 0, messages: 0, at: 0 }; // the response of GET /overview, and the time at which it arrived
let listQuery = { search: "", by: "depth" };
let depths = new Map(); // queue name -> recent depth samples
let highlighted = null; // address of the node under the mouse pointer
let lastReplication = ""; // the replication counters of the last metrics ("figures") event, as JSON
let eventCount = 0;
let changes = ""; // the nodes' change counters when the queues were last loaded, or "" to force a reload

let name = ""; // name of the open queue, or "" in the list view
let detail = null; // statistics of the open queue
let detailError = ""; // why the statistics could not be loaded
let state = "ready"; // which of the open queue's messages are shown
let messages = [];
let peekLimit = INITIAL_PEEK_LIMIT;
let expandedId = null; // ID of the message whose body is shown in full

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

/** Reloads the nodes' status. The queues are reloaded only if a node reports that its queues have changed. */
const nodesLoader = new Loader(async () => {
  ({ nodes } = await live.request("nodes"));
  const counters = nodes.map(({ status }) => [status?.incarnation, status?.owned_partitions, status?.changes]).join();
  const activeLoader = name ? detailLoader : queuesLoader;
  if (!changes) await activeLoader.now();
  else if (counters !== changes) activeLoader.soon();
  if (!name && counters !== changes) topics.loader.soon();
  changes = counters;
  const rows = name ? (detail ? [detail] : []) : queues.queues;
  depths = new Map(rows.map((queue) => [queue.queue, depthHistory(queue).slice(-HISTORY_LENGTH)]));
  return queues.cpu_ms > 10 && !name ? 2900 : 900; // Poll less often when listing the queues is expensive.
});

const queuesLoader = new Loader(async (isCurrent) => {
  const idle = ring?.nodes.filter((node) => !node.owned).map((node) => node.id ?? node.addr) ?? [];
  const response = await live.request(`overview?${new URLSearchParams(listQuery)}`);
  if (isCurrent()) {
    for (const node of idle) delete response.missing?.[node]; // A node that leads no partition has no queues.
    queues = { ...response, at: performance.now() };
    // Keep polling, because no event reports that a rate has dropped or that a slow node has recovered.
    if (response.queues.some((queue) => queue.stored_per_s) || Object.keys(response.missing).length) queuesLoader.soon();
  }
  return Math.max(900, 300 * response.cpu_ms); // Use 0.3% of a core, which leaves some of the 1% budget for I/O and node status.
});

const detailLoader = new Loader(async (isCurrent) => {
  if (!name) return 0; // The user has closed the queue in the meantime.
  try {
    const response = await live.request(path(name));
    const peek = state === "dead" ? path(response.settings.dead_letter, `/peek?max=${peekLimit}`) : path(name, `/peek?max=${peekLimit}&state=${state}`);
    const peeked = await live.request(peek, { verbatim: "body" });
    if (isCurrent()) {
      detail = { ...response, at: performance.now() };
      messages = peeked.messages.map((message) => ({ ...message, body: formatBody(message.body) }));
    }
  } catch (error) {
    if (!error.status) throw error;
    if (error.status === 503) detailLoader.soon(); // The partition is changing leaders.
    // Browsers remove "." and ".." from a URL path, even when they are percent-encoded.
    if (isCurrent()) [detail, messages, detailError] = [null, [], /^\.\.?$/.test(name) ? "A browser cannot open a queue with this name" : error.message];
  }
  return Math.max(450, messages.reduce((sum, { body }) => sum + body.length, 0) / 200); // Poll less often when bodies are large.
});

const path = (queue, rest = "") => `queues/${encodeURIComponent(queue)}${rest}`;
const depth = (queue) => queue.ready + queue.in_flight + queue.delayed;
const depthHistory = (queue) => [...(depths.get(queue.queue) ?? []), depth(queue)];
const age = (queue, at) => (queue.oldest_age_ms === null ? "" : formatDuration(queue.oldest_age_ms + performance.now() - at));
const countLeaderless = () => ring?.partitions.filter((partition) => !partition.owner).length ?? 0;
const nameOf = (addr) => ring?.nodes.find((node) => node.addr === addr)?.id ?? addr;

/** Show the queue named in the URL fragment, or the list view if the fragment is empty. */
function openFromUrl() {
  name = location.hash.slice(1);
  try {
    name = decodeURIComponent(name);
  } catch {
    // The fragment is not percent-encoded, for example "#50%". Use it as it is.
  }
  [detail, detailError, state, messages, peekLimit] = [null, "", "ready", [], INITIAL_PEEK_LIMIT];
  if (live.state === "live") (name ? detailLoader : queuesLoader).now();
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
        sortableColumn("name", "Queue", { name: true, cell: ({ queue }) => html`<a href="#${encodeURIComponent(queue)}">${queue}</a>${queue.endsWith(".dead") && html` <span class="tag warn">dead letters</span>`}` }),
        sortableColumn("depth", "Messages", { number: true, cell: (queue) => formatNumber(depth(queue)) }),
        { title: "Ready", number: true, secondary: true, cell: (queue) => formatNumber(queue.ready) },
        { title: "In flight", number: true, secondary: true, cell: (queue) => formatNumber(queue.in_flight) },
        { title: "Delayed", number: true, secondary: true, cell: (queue) => formatNumber(queue.delayed) },
        sortableColumn("age", "Oldest", { number: true, cell: (queue) => age(queue, queues.at) }),
        sortableColumn("rate", "Writes/s", { number: true, cell: (queue) => (queue.stored_per_s === null ? "" : formatNumber(queue.stored_per_s)) }),
        { title: "Trend", secondary: true, cell: (queue) => html`<${Spark} values=${depthHistory(queue)} label="Messages in ${queue.queue}" />` },
      ]} />
  </section>`;

// --- Queue details -----------------------------------------------------------------------------------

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
  (name ? detailLoader : queuesLoader).now();
}

async function purge() {
  const confirmed = await confirmDialog({
    title: `Purge ${name}?`,
    text: `This removes all messages (currently ${formatNumber(depth(detail))}), including in-flight and delayed ones.`,
    action: "Purge queue",
    danger: true,
  });
  if (!confirmed) return;
  await runAction(() => live.request(path(name, "/messages"), { method: "DELETE" }), ({ messages: removed }) => `Removed ${pluralize(removed, "message")} from ${name}`);
  detailLoader.now();
}

/** Return whether the messages on display are dead letters. */
const showsDeadLetters = () => messages.some((message) => message.source_id);

async function redrive() {
  const destination = showsDeadLetters() && state !== "dead" ? "to their source queues" : `to ${name}`;
  const confirmed = await confirmDialog({
    title: `Move the dead letters back ${destination}?`,
    text: `${pluralize(detail.dead || detail.ready, "message")} will be delivered again, with the attempt count reset. Fix the cause of the failures first.`,
    action: "Move messages",
  });
  if (!confirmed) return;
  await runAction(
    () => live.request(path(name, "/redrive"), { method: "POST" }),
    ({ messages: moved, remaining }) => `Moved ${pluralize(moved, "dead letter")} back ${destination}${remaining ? `; ${formatNumber(remaining)} still moving` : ""}`,
  );
  detailLoader.now();
}

const Metric = ({ label, children }) => html`<div><dt>${label}</dt><dd class="figure">${children}</dd></div>`;

function QueueDetail() {
  const copies = detail?.replicas.filter((addr) => addr !== detail.owner).map(nameOf).join(", ");
  const head = html`
    <p><a href="#">All queues</a></p>
    <div class="head detail"><h2 tabindex="-1" ref=${focus}>${name}</h2>
      <span class="soft">${detail && `partition ${detail.partition}, led by ${nameOf(detail.owner)}; ${copies ? `replicas on ${copies}` : "no other replica"}`}</span>
      <span class="right">
        <button onClick=${() => send(name)}>Send…</button>
        <button disabled=${!detail?.dead && !showsDeadLetters()} onClick=${redrive}>Redrive…</button>
        <button disabled=${!detail || !depth(detail)} onClick=${purge}>Purge…</button>
      </span>
    </div>`;
  if (!detail) return html`<section>${head}${detailError && html`<p class="bad" role="alert">${detailError}</p>`}</section>`;
  const states = { ready: ["Ready", detail.ready], in_flight: ["In flight", detail.in_flight], delayed: ["Delayed", detail.delayed] };
  if (detail.settings.dead_letter) states.dead = ["Dead letters", detail.dead];
  const choose = (stateName) => { [state, messages, peekLimit] = [stateName, [], INITIAL_PEEK_LIMIT]; detailLoader.now(); redraw(); };
  return html`
    <section>${head}
      <dl class="figures">
        <${Metric} label="Oldest">${age(detail, detail.at) || "none"}<//>
        <${Metric} label="Size">${formatBytes(detail.bytes)}<//>
        <${Metric} label="Waiting consumers">${formatNumber(detail.waiting_consumers)}<//>
        <div><dt>Depth trend</dt><dd><${Spark} values=${depthHistory(detail)} label="Messages in ${name}" /></dd></div>
      </dl>
      <div class="states" role="group" aria-label="Messages by state">
        ${Object.entries(states).map(([stateName, [title, total]]) => html`
          <button aria-pressed=${String(stateName === state)} onClick=${() => choose(stateName)}>${title} <strong>${formatNumber(total)}</strong></button>`)}
      </div>
      <${Messages} total=${states[state][1]} />
    </section>`;
}

function formatBody(body) {
  if (typeof body === "string") return body;
  const text = JSON.stringify(body);
  return text.length <= MAX_INLINE_CHARS ? text : JSON.stringify(body, null, 2);
}

function Body({ message: { id, body } }) {
  const isTruncated = body.length > MAX_PREVIEW_CHARS && id !== expandedId;
  return html`
    <pre class="body">${isTruncated ? `${body.slice(0, MAX_PREVIEW_CHARS)}…` : body}</pre>
    ${body.length > MAX_PREVIEW_CHARS && html`<button class="plain" onClick=${() => { expandedId = isTruncated ? id : null; redraw(); }}>${isTruncated ? "Show all" : "Show less"}</button>`}`;
}

function Reason({ message: { reason, deliveries } }) {
  const times = deliveries === 1 ? "once" : `${formatNumber(deliveries)} times`;
  return reason === "max_deliveries" ? `Delivered ${times}, never acknowledged` : `${reason}; delivered ${times}`;
}

const Messages = ({ total }) => html`
  <${Table} label="messages" rows=${messages} keyOf=${(message) => message.id} textOf=${({ body, ...rest }) => body + JSON.stringify(rest)} empty="No messages." columns=${[
    { title: "Body", name: true, cell: (message) => html`<${Body} message=${message} />` },
    ...(showsDeadLetters() ? [{ title: "Reason", name: true, cell: (message) => html`<${Reason} message=${message} />` }] : []),
    { title: "Headers", secondary: true, cell: ({ headers }) => Object.entries(headers).map(([key, value]) => html`<div>${key}: ${value}</div>`) },
    { title: "Attempts", number: true, secondary: true, cell: (message) => message.attempt },
    { title: "Enqueued", cell: (message) => formatTimestamp(Date.parse(message.enqueued_at)) },
    { title: "ID", secondary: true, cell: (message) => html`<code>${message.id}</code>` },
  ]} />
  ${total > messages.length && messages.length === peekLimit && html`
    <p class="more">The first ${messages.length} of ${formatNumber(total)}. ${peekLimit < MAX_ROWS && html`<button class="plain" onClick=${() => { peekLimit = MAX_ROWS; detailLoader.now(); }}>Show more</button>`}</p>`}`;

openFromUrl();
draw(() => html`
  <${Frame} name="Message queue" node=${nodes[0]?.id} live=${live} health=${assessHealth(ring, nodes, live.readiness.isReady)}>
    <${Stale} when=${live.readiness.hasResult && !live.readiness.isSilent && !live.readiness.isReady} reason="this node is not ready, so its view may be outdated">
      ${name ? html`<${QueueDetail} />` : html`<${RingAndNodes} /><${Queues} />${topics.render()}`}
    <//>
  <//>`);
