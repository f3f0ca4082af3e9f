// The dashboard's list of queues.

import { formatAge, queueLink } from "./detail.js";
import { Denied, Loader, Spark, Table, describePeerError, formatNumber, html, pluralize } from "./kit.js";
import { countLeaderless } from "./nodes.js";
import { depth } from "./traffic.js";

const HISTORY_LENGTH = 60; // The number of depth samples that are kept for each queue.

const formatOptional = (value) => (Number.isFinite(value) ? formatNumber(value) : "");

/** The list of queues. `getRing()` returns the latest response of GET /ring, and `isShown()` whether the list is on display. */
export class QueueList {
  overview = { queues: [], matching: 0, messages: 0, at: 0 }; // The response of GET /overview, and in `at` the time at which it arrived.
  loader;
  #session;
  #getRing;
  #query = { search: "", by: "depth", explain: true };
  #depths = new Map(); // Maps a queue's name to its recent depths.

  constructor(session, getRing, isShown) {
    this.#session = session;
    this.#getRing = getRing;
    this.loader = new Loader(session, async (isCurrent) => {
      const idle = getRing()?.nodes.filter((node) => !node.owned).map((node) => node.id ?? node.addr) ?? [];
      const response = await session.request(`overview?${new URLSearchParams(this.#query)}`);
      if (isCurrent()) {
        for (const node of idle) delete response.missing?.[node]; // A node that leads no partition has no queues.
        this.overview = { ...response, at: performance.now() };
        // Keep polling, because no event reports that a rate has dropped or that a slow node has recovered.
        const hasRates = response.queues.some((queue) => queue.stored_per_s || queue.acked_per_s || queue.failed_per_s);
        if (isShown() && (hasRates || Object.keys(response.missing).length)) this.loader.soon();
      }
      return Math.max(900, 300 * response.cpu_ms); // Use 0.3% of a core, which leaves some of the 1% budget for I/O and node status.
    });
  }

  /** Add each queue's depth to its trend. */
  sample() {
    this.#depths = new Map(this.overview.queues.map((queue) => [queue.queue, this.#depthHistory(queue).slice(-HISTORY_LENGTH)]));
  }

  #depthHistory(queue) {
    return [...(this.#depths.get(queue.queue) ?? []), depth(queue)];
  }

  #changeQuery(changes) {
    this.#query = { ...this.#query, ...changes };
    this.loader.now();
  }

  /** Return the section. `send()` opens the dialog for a new message. */
  render(send) {
    const { queues, messages, matching, missing = {}, at } = this.overview;
    const sortableColumn = (by, title, options) => ({ title, sorted: this.#query.by === by, sort: () => this.#changeQuery({ by }), ...options });
    return html`
      <section aria-labelledby="queues">
        <div class="head"><h2 id="queues">Queues</h2>
          <span class="soft" hidden=${!at}>${pluralize(messages, "message")} in ${pluralize(matching, this.#query.search ? "matching queue" : "queue")}</span>
          <span class="right"><button disabled=${this.#session.lacks("send")} onClick=${send}>Send a message…</button></span>
        </div>
        <${Denied} session=${this.#session} actions=${{ send: "send messages" }} />
        ${countLeaderless(this.#getRing()) > 0 && html`<p class="warn">The queues of partitions without an owner are missing from this list. Their messages remain on disk.</p>`}
        ${Object.entries(missing).map(([node, reason]) => html`<p class="warn">Cannot list the queues of ${node}: ${describePeerError(reason)}</p>`)}
        <${Table} label="queues" rows=${queues} keyOf=${(queue) => queue.queue} total=${matching} isLoaded=${at > 0} empty="No queues yet. Sending a message creates one."
          searchText=${this.#query.search} search=${(search) => this.#changeQuery({ search })} columns=${[
            sortableColumn("name", "Queue", { name: true, cell: ({ queue, cause }) => html`
              ${queueLink(queue)}${queue.endsWith(".dead") && html` <span class="tag warn">dead letters</span>`}
              ${cause && html`<div class="cause warn">${cause}</div>`}` }),
            sortableColumn("depth", "Messages", { number: true, cell: (queue) => formatNumber(depth(queue)) }),
            { title: "Ready", number: true, secondary: true, cell: (queue) => formatNumber(queue.ready) },
            { title: "In flight", number: true, secondary: true, cell: (queue) => formatNumber(queue.in_flight) },
            { title: "Delayed", number: true, secondary: true, cell: (queue) => formatNumber(queue.delayed) },
            sortableColumn("age", "Oldest", { number: true, cell: (queue) => formatAge(queue.oldest_age_ms, at) }),
            { title: "Consumers", number: true, secondary: true, cell: (queue) => formatOptional(queue.consumers) },
            sortableColumn("rate", "Arrivals/s", { number: true, secondary: true, cell: (queue) => formatOptional(queue.stored_per_s) }),
            { title: "Acks/s", number: true, cell: (queue) => formatOptional(queue.acked_per_s) },
            { title: "Failures/s", number: true, secondary: true, cell: (queue) => formatOptional(queue.failed_per_s) },
            { title: "Trend", secondary: true, cell: (queue) => html`<${Spark} values=${this.#depthHistory(queue)} label="Messages in ${queue.queue}" />` },
          ]} />
      </section>`;
  }
}
