// The lock manager's dashboard: charts, nodes, recent events, the wait-for graph and locks.

import { Chart, History } from "./charts.js";
import { waitGraph } from "./graph.js";
import { assessHealth, findLeader } from "./health.js";
import {
  Bar, Frame, Live, Loader, Stale, Table, confirmDialog, describePeerError, draw, formatDuration, formatNumber,
  formatTime, formatTimestamp, html, nodeLink, pluralize, redraw, runAction,
} from "./kit.js";
import { RaftDiagram } from "./raft.js";

const MAX_EVENTS = 30;
const MAX_EDGES = 200;
const DEADLOCK_HIGHLIGHT_MS = 60_000;
const NODES_RELOAD_MS = 900;
const MIN_LOCKS_RELOAD_MS = 450;
const MIN_STALLS_RELOAD_MS = 2000;
const MAX_STALLS_RELOAD_MS = 20_000;
const MAX_NAMED_HOLDERS = 3;

let nodes = [];
let metrics = {};
let locks = { locks: [], matching: 0, at: 0 }; // The last /overview response. `at` is when it was loaded.
let edges = { edges: [] };
let searchText = "";
let expandedLock = null; // The expanded lock: { lock_name, holders, waiters, at }.
let lastDeadlock = null;
let recentEvents = [];
let stalls = []; // The locks whose waiters make no progress, longest first: { lock_name, holders, waiters, seconds }.
let knownCommitIndex = Infinity; // The leader's commit index one reload ago. A node that keeps up has applied it.
const history = new History({ maxGapMs: 2000 }); // Metrics arrive twice per second.

const live = new Live({
  kinds: ["past", "figures", "leader", "expired", "deadlock", "forced", "lecture"],
  async begin() {
    knownCommitIndex = Infinity;
    metrics = {};
    await Promise.all([nodesLoader.now(), locksLoader.now()]);
  },
  event: handleEvent,
  changed: redraw,
});

const nodesLoader = new Loader(async () => {
  const response = await live.request("nodes");
  const previousLeader = live.state === "live" && isUpToDate() && findLeader(nodes);
  knownCommitIndex = (previousLeader || findLeader(response.nodes) || response.nodes[0]).status.commit_index;
  nodes = response.nodes;
  return NODES_RELOAD_MS;
});

/** Fetch a lock's holders and waiters, from this node unless `consistency` is "linearizable". */
async function loadLock(name, consistency = "stale") {
  if (!/^\.\.?$/.test(name)) return live.request(`locks/${encodeURIComponent(name)}?consistency=${consistency}`, { headers: { "X-Forward": "true" } });
  // Browsers remove "." and ".." from URL paths. The overview has the first few holders and waiters.
  const overview = await live.request(`overview?search=${name}`);
  return overview.locks.find((lock) => lock.lock_name === name) ?? { lock_name: name, holders: [], waiters: [] };
}

const stallsLoader = new Loader(async () => {
  const durations = Object.entries(findLeader(nodes)?.status.stalled_seconds ?? {}).sort(([, a], [, b]) => b - a);
  const stalledLocks = await Promise.all(durations.map(async ([name, seconds]) => ({ ...(await loadLock(name)), seconds })));
  stalls = stalledLocks.filter(({ holders }) => holders.length > 0);
  // The responses list every holder and waiter, so wait 1 ms for each of them.
  const clientCount = stalls.reduce((sum, { holders, waiters }) => sum + holders.length + waiters.length, 0);
  return Math.min(Math.max(MIN_STALLS_RELOAD_MS, clientCount), MAX_STALLS_RELOAD_MS);
});

const locksLoader = new Loader(async (isWanted) => {
  const overview = await live.request(`overview?search=${encodeURIComponent(searchText)}`);
  const graph = (searchText || overview.locks.some((lock) => lock.waited_for_by)) && await live.request(`wait-graph?consistency=stale&most=${MAX_EDGES}`);
  const name = expandedLock?.lock_name;
  const details = name && await loadLock(name);
  if (isWanted()) {
    locks = { ...overview, at: performance.now() };
    edges = graph || { edges: [] };
    if (expandedLock && details?.lock_name === expandedLock.lock_name) expandedLock = { ...details, at: performance.now() };
  }
  // The overview scans every lock, so wait 1 ms per 10 locks before the next reload.
  return Math.max(MIN_LOCKS_RELOAD_MS, metrics.locks / 10 || 0);
});

/** Handle a server event. "figures" carries the metrics, and "past" replays events from before the page connected. */
function handleEvent(kind, data) {
  if (kind === "figures") {
    if (["commands", "locks", "waiters"].some((name) => data[name] !== metrics[name])) locksLoader.soon();
    metrics = data;
    recordMetrics(data);
    stallsLoader.soon();
    nodesLoader.soon();
  } else if (kind === "past") {
    recentEvents = [];
    for (const event of data.events) recordEvent(event.kind, event, event.at_ms);
  } else {
    recordEvent(kind, data);
    if (kind === "leader") showNewLeader(data);
    if (kind === "deadlock") lastDeadlock = { ...data, at: Date.now() };
  }
  redraw();
}

/** Show a new leader immediately, then reload the status of all nodes. */
function showNewLeader({ term, leader_id: leader }) {
  for (const { id, status } of nodes) {
    if (!status) continue;
    if (id === leader) Object.assign(status, { state: "LEADER", term });
    else if (status.state === "LEADER") status.state = "FOLLOWER";
  }
  nodesLoader.now();
}

// Charts

/** Add a sample to the charts. Every node applies every command, so its counters are the cluster's unless it lags. */
function recordMetrics({ grants, timeouts, waiters, term, applied_index: appliedIndex }) {
  const isCurrent = isUpToDate() && appliedIndex >= knownCommitIndex;
  history.record(isCurrent ? { cluster: { counters: { grants, timeouts }, gauges: { waiters }, epoch: term } } : {});
}

const Charts = () => html`
  <div class="charts">
    <${Chart} title="Grants" scope="Cluster" unit="/s" history=${history} series=${[{ label: "Granted", value: "grants" }, { label: "Timed out", value: "timeouts", color: "bad" }]} />
    <${Chart} title="Waiters" scope="Cluster" history=${history} series=${[{ label: "Waiting requests", value: "waiters", color: "c2" }]} />
  </div>`;

// Recent events

const EVENT_FORMATTERS = {
  lecture: ({ text }) => text, // Votes, and every protocol step with --log_level=lecture.
  leader: ({ leader_id: leader, term }) => (leader ? `${leader} is the leader in term ${term}` : `This node knows of no leader in term ${term}`),
  expired: ({ lock_name: lock, client_id: client, reason }) =>
    (reason === "lease" ? `The lease of ${client} on ${lock} expired` : `Reclaimed ${lock}: the grant never reached ${client}`),
  deadlock: ({ cycle, locks: requested }) => `Deadlock detected: ${cycle[0]} requested ${requested.join(", ")}`,
  forced: ({ lock_name: lock, client_id: client, reason }) => `Force-released ${lock} from ${client ?? "all holders"}: ${reason}`,
};

function recordEvent(kind, data, at = Date.now()) {
  const text = EVENT_FORMATTERS[kind](data);
  if (recentEvents[0]?.text === text) recentEvents[0].times += 1;
  else recentEvents = [{ text, at, times: 1, bad: kind === "deadlock" || data.leader_id === null }, ...recentEvents].slice(0, MAX_EVENTS);
}

const RecentEvents = () => html`
  <section aria-labelledby="events">
    <div class="head"><h2 id="events">Recent events</h2></div>
    ${recentEvents.length === 0 && html`<p class="empty">${live.state === "live" ? "No events since this node started." : "Loading…"}</p>`}
    <ol class="events">${recentEvents.map(({ text, at, times, bad }) => html`
      <li key=${at + text}><time class="soft">${formatTimestamp(at)}</time> <span class=${bad ? "bad" : ""}>${text}${times > 1 && ` (${times} times)`}</span></li>`)}
    </ol>
  </section>`;

// Nodes

const ROLES = { LEADER: "Leader", FOLLOWER: "Follower", CANDIDATE: "Candidate" };

function Nodes() {
  const highestCommitIndex = Math.max(...nodes.map(({ status }) => status?.commit_index ?? 0), 1);
  const leader = findLeader(nodes);
  const role = ({ status }) => (status
    ? html`<span class="tag ${status.state === "LEADER" ? "strong" : status.state === "CANDIDATE" ? "warn" : "soft"}">${ROLES[status.state]}</span>`
    : html`<span class="tag bad">Unreachable</span>`);
  const applied = ({ status, error }) => {
    if (!status) return html`<span class="bad">${describePeerError(error)}</span>`;
    const behind = highestCommitIndex - status.applied_index;
    return html`
      <span class="beside">${formatNumber(status.applied_index)}<${Bar} value=${status.applied_index} max=${highestCommitIndex} label="applied ${formatNumber(status.applied_index)} of ${formatNumber(highestCommitIndex)}" />
      <span class=${behind > 1000 ? "warn" : "soft"}>${behind > 0 ? `${formatNumber(behind)} behind` : leader && "up to date"}</span></span>`;
  };
  const diskProblems = ({ status }) => [status?.repair, ...(status?.disk_warnings ?? [])].filter(Boolean);
  const disk = (node) => diskProblems(node).map((problem) => html`<div class="warn">${problem}.</div>`);
  return html`
    <section aria-labelledby="nodes">
      <div class="head">
        <h2 id="nodes">Nodes</h2>
        <span role="status" class=${leader ? "soft" : "bad"}>
          ${leader ? `${leader.id} is the leader in term ${leader.status.term}` : nodes.length > 0 && "None of the nodes that respond is the leader"}
        </span>
      </div>
      <${Table} label="nodes" rows=${nodes} keyOf=${(node) => node.id} columns=${[
        { title: "Node", cell: (node) => nodeLink(node.id, node.url) },
        { title: "Role", cell: role },
        { title: "Term", cell: (node) => node.status?.term, number: true },
        { title: "Applied", cell: applied },
        ...(nodes.some((node) => diskProblems(node).length > 0) ? [{ title: "Disk", cell: disk }] : []),
      ]} />
    </section>`;
}

// Locks

/** Render the remaining time of a lease. `hold.expires_in_ms` was measured at the time `at`. */
function Lease({ hold, at }) {
  if (hold.released) {
    const left = formatDuration(Math.max(0, hold.expires_in_ms - (performance.now() - at)));
    return html`<span class="tag soft">Released</span> minimum hold: ${left} left`;
  }
  if (hold.expires_in_ms == null) return html`<span class="soft">until released</span>`;
  const remainingMs = Math.max(0, hold.expires_in_ms - (performance.now() - at));
  const fraction = remainingMs / (hold.ttl_ms ?? hold.expires_in_ms);
  return html`<span class="beside">
    ${hold.ttl_ms && html`<${Bar} value=${remainingMs} max=${hold.ttl_ms} label="${formatDuration(remainingMs)} of ${formatDuration(hold.ttl_ms)} left" tone=${fraction < 0.2 ? "warn" : ""} />`}
    <span>${formatDuration(remainingMs)} left</span></span>`;
}

/** Render what remains of the minimum hold time of a lock that is still held. */
function MinimumHold({ hold, at }) {
  const remainingMs = (hold.min_hold_ms ?? 0) - (performance.now() - at);
  return !hold.released && remainingMs > 0 && html`<div class="soft">minimum hold: ${formatDuration(remainingMs)} left</div>`;
}

const HoldValue = ({ hold }) => hold.value && html`<div class="soft value" title=${hold.value}>${hold.value}</div>`;

/** Ask for confirmation, then release a client's holds of a lock, unless they are no longer among the displayed `holders`. */
async function forceRelease({ lock_name: lock, holders }, client) {
  const isOwn = (hold) => hold.client_id === client;
  const isDisplayed = (hold) => holders.some((shown) => shown.fencing_token === hold.fencing_token && shown.released === hold.released);
  const released = holders.filter(isOwn).every((hold) => hold.released);
  const form = await confirmDialog({
    title: `Force-release ${lock}?`,
    text: released
      ? `${client} no longer holds this lock, but its minimum hold time has not ended. If you release the lock now, a scheduled job may run a second time.`
      : `${client} holds this lock and will not be notified. If it is still running, two clients may use the resource at once, and only their fencing tokens will distinguish them.`,
    fields: [{ name: "reason", label: "Reason (logged by the leader)", required: true }],
    action: "Release",
    danger: true,
  });
  if (!form) return;
  const body = { lock_name: lock, client_id: client, reason: form.reason };
  await runAction(
    async () => {
      // The route accepts no fencing token, so it would also release a hold that was granted while the dialog was open.
      const current = (await loadLock(lock, "linearizable")).holders.filter(isOwn);
      if (!current.every(isDisplayed)) throw new Error(`Nothing was released, because the hold of ${client} on ${lock} has changed.`);
      return current.length > 0 ? live.request("admin/force_release?forward=true", { method: "POST", body }) : { count: 0 };
    },
    ({ count }) => (count ? `Released ${lock} from ${client}` : `${client} no longer holds ${lock}`),
  );
  locksLoader.now();
}

function toggleDetails(name) {
  expandedLock = expandedLock?.lock_name === name ? null : { lock_name: name, holders: [], waiters: [], at: 0 };
  redraw();
  locksLoader.now();
}

const ClientList = ({ names, total }) => html`${names.join(", ")}${total > names.length && html`<span class="soft"> and ${formatNumber(total - names.length)} more</span>`}`;

/** Describe a stalled lock for the banner. The advice follows the last one. */
function describeStall({ lock_name: name, holders, waiters, seconds }, index) {
  const names = holders.slice(0, MAX_NAMED_HOLDERS).map((hold) => hold.client_id);
  return {
    reason: html`Clients have waited for <b>${name}</b> for ${formatDuration(1000 * seconds)} without progress. It is held by <b><${ClientList} names=${names} total=${holders.length} /></b>, and has ${pluralize(waiters.length, "waiter")} now.`,
    action: index === stalls.length - 1 && "Check whether the holder is hung. If so, stop its process, or open the lock below and release it.",
  };
}

function LockDetails({ lock }) {
  const { holders, waiters, at } = lock;
  return html`
    <div class="columns">
      <div><h3>Holders</h3>
        <${Table} label="holders" rows=${holders} total=${lock.held_by} isLoaded=${at > 0} keyOf=${(hold) => `${hold.fencing_token} ${hold.client_id}`} textOf=${(hold) => hold.client_id} empty="No holders." columns=${[
          { title: "Client", cell: (hold) => html`${hold.client_id}<${HoldValue} hold=${hold} />`, name: true },
          { title: "Type", cell: (hold) => (hold.permits ? `${hold.permits} of ${lock.limit}` : hold.lock_type) },
          { title: "Fencing token", cell: (hold) => hold.fencing_token, number: true, secondary: true },
          { title: "Lease", cell: (hold) => html`<${Lease} hold=${hold} at=${at} />` },
          { title: "", cell: (hold) => html`<button class="small" onClick=${() => forceRelease(lock, hold.client_id)}>Release…</button>` },
        ]} />
      </div>
      <div><h3>Waiters, in queue order</h3>
        <${Table} label="waiters" rows=${waiters} total=${lock.waited_for_by} isLoaded=${at > 0} keyOf=${(waiter) => waiter.position + waiter.client_id} textOf=${(waiter) => waiter.client_id} empty="No waiters." columns=${[
          { title: "Client", cell: (waiter) => waiter.client_id, name: true },
          { title: "Type", cell: (waiter) => waiter.lock_type },
          { title: "Waiting for", cell: (waiter) => formatDuration(waiter.waiting_ms + performance.now() - at), number: true },
        ]} />
      </div>
    </div>`;
}

const describeType = ({ holders, limit }) => (limit ? `semaphore of ${formatNumber(limit)}` : holders[0]?.lock_type);

const Locks = () => html`
  <section aria-labelledby="locks">
    <div class="head">
      <h2 id="locks">Locks</h2>
      <span class="soft" hidden=${!locks.at}>${formatNumber(locks.matching)} ${searchText ? "found" : "in use"}, most waiters first</span>
    </div>
    <${Table} label="locks" rows=${locks.locks} keyOf=${(lock) => lock.lock_name} total=${locks.matching} isLoaded=${locks.at > 0} empty="No locks are in use."
      search=${(text) => { searchText = text; locksLoader.now(); }}
      opened=${expandedLock?.lock_name} detail=${() => expandedLock && html`<${LockDetails} lock=${expandedLock} />`} columns=${[
        { title: "Lock", name: true, cell: ({ lock_name: name, ...lock }) => html`
          <button class="plain" aria-expanded=${String(expandedLock?.lock_name === name)} onClick=${() => toggleDetails(name)}>${name}</button>
          ${stalls.some((stall) => stall.lock_name === name) && html`${" "}<span class="tag warn">Stalled</span>`}
          <div class="soft narrow-only">${describeType(lock)}</div>` },
        { title: "Type", cell: describeType, secondary: true },
        { title: "Held by", name: true, cell: (lock) => html`<${ClientList} names=${lock.holders.map((hold) => hold.client_id)} total=${lock.held_by} />${lock.held_by === 1 && html`<${HoldValue} hold=${lock.holders[0]} />`}` },
        { title: "Lease", cell: (lock) => lock.holders[0] && html`<${Lease} hold=${lock.holders[0]} at=${locks.at} /><${MinimumHold} hold=${lock.holders[0]} at=${locks.at} />` },
        { title: "Waiting", name: true, cell: (lock) => html`<${ClientList} names=${lock.waiters.map((waiter) => waiter.client_id)} total=${lock.waited_for_by} />` },
      ]} />
  </section>`;

// Wait-for graph

function Waits() {
  const deadlock = lastDeadlock && Date.now() - lastDeadlock.at < DEADLOCK_HIGHLIGHT_MS ? lastDeadlock : null;
  if (edges.edges.length === 0 && !deadlock) return null;
  return html`
    <section aria-labelledby="waits">
      <div class="head"><h2 id="waits">Wait-for graph</h2>
        ${edges.truncated && html`<span class="soft">Incomplete: drawn from the first ${MAX_EDGES} waits, starting with the oldest</span>`}
      </div>
      ${deadlock && html`<p class="bad" role="alert">
        Deadlock detected at ${formatTime(deadlock.at)}: ${deadlock.cycle[0]} requested ${deadlock.locks.join(", ")} and would have waited for
        ${" "}${[...deadlock.cycle.slice(1), deadlock.cycle[0]].join(", which waits for ")}.
      </p>`}
      ${waitGraph(edges.edges, deadlock)}
    </section>`;
}

/** Return whether this node follows the current leader. Otherwise its locks may be out of date. */
function isUpToDate() {
  const leaderId = nodes[0]?.status.leader_id;
  return nodes.length === 0 || (leaderId !== null && leaderId === (findLeader(nodes)?.id ?? leaderId));
}

/** Return whether the node `id` reports that it has no link to the node `peerId`. */
function isCut(id, peerId) {
  return nodes.find((node) => node.id === id)?.status?.peers.some((peer) => peer.id === peerId && !peer.connected);
}

draw(() => html`
  <${Frame} name="Lock manager" node=${nodes[0]?.id} live=${live} health=${assessHealth(nodes)} problems=${stalls.map(describeStall)}>
    ${nodes[0]?.status.classroom && html`<${RaftDiagram} live=${live} ids=${nodes.map(({ id }) => id).sort()} isCut=${isCut} />`}
    <${Charts} />
    <div class="columns"><${Nodes} /><${RecentEvents} /></div>
    <${Stale} when=${live.state === "live" && !isUpToDate()} reason="this node is not in contact with a leader">
      <${Waits} />
      <${Locks} />
    <//>
  <//>`);
