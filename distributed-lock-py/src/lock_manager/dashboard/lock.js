// The lock manager's dashboard: charts, nodes, recent events, the wait-for graph and locks.

import { Chart, History } from "./charts.js";
import { RecentEvents } from "./events.js";
import { assessHealth, findLeader } from "./health.js";
import { Loader, Stale, html, runDashboard } from "./kit.js";
import { Locks } from "./locks.js";
import { Nodes } from "./nodes.js";
import { RaftDiagram } from "./raft.js";
import { Stalls } from "./stalls.js";

const NODES_RELOAD_MS = 900;

const Charts = ({ history }) => html`
  <div class="charts">
    <${Chart} title="Grants" scope="Cluster" unit="/s" history=${history} series=${[{ label: "Granted", value: "grants" }, { label: "Timed out", value: "timeouts", color: "bad" }]} />
    <${Chart} title="Waiters" scope="Cluster" history=${history} series=${[{ label: "Waiting requests", value: "waiters", color: "c2" }]} />
  </div>`;

class LockPage {
  #session;
  #nodes = []; // The response of GET /nodes, which starts with the node that serves this page.
  #metrics = {};
  #knownCommitIndex = Infinity; // The leader's commit index one reload ago. A node that keeps up has applied it.
  #history = new History({ maxGapMs: 2000 }); // Metrics arrive twice per second.
  #events;
  #locks;
  #stalls;
  #nodesLoader;

  constructor(session) {
    this.#session = session;
    this.#events = new RecentEvents(session);
    this.#locks = new Locks(session, () => this.#metrics.locks);
    this.#stalls = new Stalls(session, () => this.#nodes);
    this.#nodesLoader = new Loader(session, () => this.#loadNodes());
  }

  async begin() {
    this.#knownCommitIndex = Infinity;
    this.#metrics = {};
    await Promise.all([this.#nodesLoader.now(), this.#locks.loader.now()]);
  }

  /** Handle a server event. "figures" carries the metrics, and "past" replays events from before the page connected. */
  event(kind, data) {
    if (kind === "figures") this.#onMetrics(data);
    else if (kind === "past") this.#events.replace(data.events);
    else this.#events.record(kind, data);
    if (kind === "leader") this.#showNewLeader(data);
    if (kind === "forced") this.#stalls.loader.now();
  }

  async #loadNodes() {
    const { nodes } = await this.#session.request("nodes");
    const previousLeader = this.#session.state === "live" && this.#isUpToDate() && findLeader(this.#nodes);
    this.#knownCommitIndex = (previousLeader || findLeader(nodes) || nodes[0]).status.commit_index;
    this.#nodes = nodes;
    return NODES_RELOAD_MS;
  }

  #onMetrics(metrics) {
    if (["commands", "locks", "waiters"].some((name) => metrics[name] !== this.#metrics[name])) this.#locks.loader.soon();
    this.#metrics = metrics;
    // Every node applies every command, so its counters are the cluster's unless it lags.
    const { grants, timeouts, waiters, term, applied_index: appliedIndex } = metrics;
    const isCurrent = this.#isUpToDate() && appliedIndex >= this.#knownCommitIndex;
    this.#history.record(isCurrent ? { cluster: { counters: { grants, timeouts }, gauges: { waiters }, epoch: term } } : {});
    this.#stalls.loader.soon();
    this.#nodesLoader.soon();
  }

  /** Show a new leader immediately, then reload the status of all nodes. */
  #showNewLeader({ term, leader_id: leader }) {
    for (const { id, status } of this.#nodes) {
      if (!status) continue;
      if (id === leader) Object.assign(status, { state: "LEADER", term });
      else if (status.state === "LEADER") status.state = "FOLLOWER";
    }
    this.#nodesLoader.now();
  }

  /** Return whether this node follows the current leader. Otherwise its locks may be out of date. */
  #isUpToDate() {
    const leaderId = this.#nodes[0]?.status.leader_id;
    return this.#nodes.length === 0 || (leaderId !== null && leaderId === (findLeader(this.#nodes)?.id ?? leaderId));
  }

  render() {
    const [session, nodes] = [this.#session, this.#nodes];
    // A link is cut if the node `id` reports that it has no connection to the node `peerId`.
    const isCut = (id, peerId) => nodes.find((node) => node.id === id)?.status?.peers.some((peer) => peer.id === peerId && !peer.connected);
    const content = html`
      ${nodes[0]?.status.classroom && html`<${RaftDiagram} session=${session} ids=${nodes.map(({ id }) => id).sort()} isCut=${isCut} />`}
      <${Charts} history=${this.#history} />
      <div class="columns"><${Nodes} nodes=${nodes} />${this.#events.render()}</div>
      <${Stale} when=${session.state === "live" && !this.#isUpToDate()} reason="this node is not in contact with a leader">
        ${this.#locks.renderWaits(this.#events.deadlock)}
        ${this.#locks.render((name) => this.#stalls.has(name))}
      <//>`;
    return { node: nodes[0]?.id, health: assessHealth(nodes), problems: this.#stalls.describe(), content };
  }
}

runDashboard({
  name: "Lock manager",
  kinds: ["past", "figures", "leader", "expired", "deadlock", "forced", "lecture"],
  createPage: (session) => new LockPage(session),
});
