// The queue's dashboard. It shows the queues, the ring and the topics, or the details of the queue named in the URL fragment.

import { History } from "./charts.js";
import { QueueDetail } from "./detail.js";
import { assessHealth, findProblems } from "./health.js";
import { Loader, Stale, html, redraw, runDashboard } from "./kit.js";
import { QueueList } from "./list.js";
import { MESSAGE_FIELDS, readMessage } from "./message_form.js";
import { RingAndNodes, countLeaderless, nameOf } from "./nodes.js";
import { Topics } from "./topics.js";
import { Traffic } from "./traffic.js";

const MAX_AGE_MS = 6000; // Reload the queues after this time even without a change, because stuck work causes none.
const RING_REFRESH_EVENTS = 20; // Reload the ring after this many metrics events, even without a change.

const isOld = (response) => performance.now() - response?.at > MAX_AGE_MS;

class QueuePage {
  #session;
  #nodes = []; // The status that each node reports.
  #ring = null;
  #lastReplication = ""; // The replication counters of the last metrics ("figures") event, as JSON.
  #eventCount = 0;
  #changes = ""; // The nodes' change counters when the queues were last loaded, or "" to force a reload.
  #detail = null; // The open queue, or null in the list view.
  #history = new History({ maxGapMs: 8000 });
  #list;
  #topics;
  #ringLoader;
  #nodesLoader;

  constructor(session) {
    this.#session = session;
    this.#list = new QueueList(session, () => this.#ring, () => !this.#detail);
    this.#topics = new Topics(session, () => this.#list.loader.now());
    this.#ringLoader = new Loader(session, async () => {
      this.#ring = await session.request("ring");
      return 450;
    });
    this.#nodesLoader = new Loader(session, (isCurrent) => this.#loadNodes(isCurrent));
    addEventListener("hashchange", () => this.#openFromUrl(), { signal: session.signal });
    this.#openFromUrl();
  }

  async begin() {
    this.#changes = "";
    await Promise.all([this.#ringLoader.now(), this.#nodesLoader.now()]);
  }

  event(kind, data) {
    const replication = JSON.stringify(data.replication);
    if (kind !== "figures" || replication !== this.#lastReplication || ++this.#eventCount % RING_REFRESH_EVENTS === 0) this.#ringLoader.soon();
    if (kind === "figures") this.#lastReplication = replication;
    if (kind === "peer_down") this.#nodesLoader.now(); // The banner must not claim that a dead node's queues are served.
    else this.#nodesLoader.soon();
  }

  /** The loader of the view on display. */
  get #viewLoader() {
    return (this.#detail ?? this.#list).loader;
  }

  /** Reload the nodes' status, and the queues if a node reports that its queues have changed. */
  async #loadNodes(isCurrent) {
    const { nodes } = await this.#session.request("nodes");
    if (!isCurrent()) return 0;
    this.#nodes = nodes;
    this.#history.record(countLeaderless(this.#ring) ? {} : Object.fromEntries(nodes.filter(({ status }) => status).map(({ id, status }) => [id, {
      gauges: { messages: status.messages },
      counters: status.traffic,
      epoch: `${status.incarnation}/${status.owned_partitions}`,
      clockMs: status.cluster_ms,
    }])));
    const counters = nodes.map(({ status }) => [status?.incarnation, status?.owned_partitions, status?.changes]).join();
    if (!this.#changes) await this.#viewLoader.now();
    else if (counters !== this.#changes || isOld(this.#detail?.stats)) this.#viewLoader.soon();
    else this.#detail?.sample();
    const { overview } = this.#list;
    if (!overview.at || isOld(overview)) this.#list.loader.soon(); // The banner needs the list in both views.
    if (!this.#detail && counters !== this.#changes) this.#topics.loader.soon();
    this.#changes = counters;
    this.#list.sample();
    return overview.cpu_ms > 10 && !this.#detail ? 2900 : 900; // Poll less often when listing the queues is expensive.
  }

  /** Show the queue named in the URL fragment, or the list view if the fragment is empty. */
  #openFromUrl() {
    let name = location.hash.slice(1);
    try {
      name = decodeURIComponent(name);
    } catch {
      // The fragment is not percent-encoded, for example "#50%". Use it as it is.
    }
    this.#detail?.close();
    this.#detail = name ? new QueueDetail(this.#session, name) : null;
    if (this.#session.state === "live") this.#viewLoader.now();
    if (this.#session.state === "live" && !name) this.#topics.loader.now();
    scrollTo(0, 0);
    redraw();
  }

  /** Let the user send a message to `queue`, or to any queue if that is undefined. */
  #send(queue) {
    this.#session.openDialog({
      title: queue ? `Send a message to ${queue}` : "Send a message",
      fields: [
        ...(queue ? [] : [{ name: "queue", label: "Queue", required: true }]),
        ...MESSAGE_FIELDS,
        { name: "delay", label: "Delay in seconds", type: "number", value: "0" },
      ],
      action: "Send",
      settled: () => this.#viewLoader.now(),
      submit: async (form) => {
        const body = { queue: queue ?? form.queue, ...readMessage(form), delay_ms: Math.round(1000 * form.delay) };
        const { id } = await this.#session.request("produce", { method: "POST", body });
        return `Stored in ${body.queue} as ${id}`;
      },
    });
  }

  render() {
    const [ring, nodes] = [this.#ring, this.#nodes];
    const { hasResult, isSilent, isReady } = this.#session.readiness;
    const view = this.#detail?.render((addr) => nameOf(ring, addr), (queue) => this.#send(queue)) ?? html`
      <${Traffic} history=${this.#history} scope="Cluster" depths=${[{ label: "Stored", value: "messages" }]} />
      ${this.#list.render(() => this.#send())}
      ${ring && html`<${RingAndNodes} ring=${ring} nodes=${nodes} />`}
      ${this.#topics.render()}`;
    return {
      node: nodes[0]?.id,
      health: assessHealth(ring, nodes, isReady),
      problems: findProblems(this.#list.overview.stalled, this.#detail?.name),
      content: html`<${Stale} when=${hasResult && !isSilent && !isReady} reason="this node is not ready, so its view may be outdated">${view}<//>`,
    };
  }
}

runDashboard({ name: "Message queue", kinds: ["figures", "ring_change", "peer_up", "peer_down"], createPage: (session) => new QueuePage(session) });
