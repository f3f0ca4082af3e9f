// The dashboard's list of topics and their subscriptions, with the actions that change them.

import { Conflict, Denied, Loader, Table, formatJson, formatNumber, html, pluralize } from "./kit.js";
import { MESSAGE_FIELDS, optionalJson, readMessage } from "./message_form.js";

const RELOAD_MS = 1900;

const topicPath = (topic) => `topics/${encodeURIComponent(topic)}`;
const subscriptionPath = (topic, queue) => `${topicPath(topic)}/subscriptions/${encodeURIComponent(queue)}`;
const formatFilter = ({ filter }) => (filter === "null" ? "" : formatJson(filter, { isIndented: false }));
const describePending = (count) => (count ? ` ${pluralize(count, "pending message")} will be lost.` : "");
const describeDiscarded = (count) => (count ? `, and discarded ${pluralize(count, "pending message")}` : "");

/** Describe a subscription that the user is about to replace. */
function describeSubscription(old) {
  const hasSnsAttributes = old.must_exist || Object.keys(old.attributes).length > 0;
  return [
    formatFilter(old) ? `the filter ${formatFilter(old)}.` : "no filter.",
    old.envelope && "It keeps its SNS envelopes.",
    hasSnsAttributes && "It loses its other SNS attributes.",
  ].filter(Boolean).join(" ");
}

/** The topics of the cluster. `onPublish()` is called after each publish. */
export class Topics {
  #session;
  #onPublish;
  #listing = null; // The latest response of GET /topics.

  constructor(session, onPublish) {
    this.#session = session;
    this.#onPublish = onPublish;
    this.loader = new Loader(session, async (isCurrent) => {
      const listing = await session.request("topics", { verbatim: ["filter"] });
      if (isCurrent()) this.#listing = listing;
      if (!listing.complete) this.loader.soon();
      return RELOAD_MS;
    });
  }

  /** Return a topic's row of the latest listing. It has no subscriptions if the topic is missing. */
  #find(topic) {
    return this.#listing?.topics.find((row) => row.topic === topic) ?? { subscriptions: [] };
  }

  /** Show a dialog, and reload the topics for its counts and after each attempt. */
  #openDialog(options) {
    this.loader.now();
    this.#session.openDialog({ settled: () => this.loader.now(), ...options });
  }

  #subscribe() {
    this.#openDialog({
      title: "Subscribe a queue to a topic",
      text: () => "The queue receives a copy of each later message. The topic is created if it does not exist.",
      fields: [
        { name: "topic", label: "Topic", required: true, isKey: true },
        { name: "queue", label: "Queue", required: true, isKey: true },
        { name: "filter", label: "Filter", hint: 'Optional. The headers that a message must have, such as {"kind": ["order", "refund"]}.' },
      ],
      action: "Subscribe",
      submit: async ({ topic, queue, filter }, confirmed) => {
        const body = { filter: optionalJson(filter, "The filter") };
        const old = await this.#findSubscription(topic, queue);
        const description = old && describeSubscription(old);
        if (old && description !== confirmed) throw new Conflict(`${queue} already subscribes to ${topic}, with ${description}`, "Replace filter", description);
        await this.#session.request(subscriptionPath(topic, queue), { method: "PUT", body: { ...body, envelope: old?.envelope } });
        return `Subscribed ${queue} to ${topic}`;
      },
    });
  }

  async #findSubscription(topic, queue) {
    const { topics, complete } = await this.#session.request("topics", { verbatim: ["filter"] });
    const row = topics.find((candidate) => candidate.topic === topic);
    if (!row && !complete) throw new Error("Nothing was changed, because the topic's owner may be unavailable. Try again.");
    return row?.subscriptions.find((subscription) => subscription.queue === queue);
  }

  #unsubscribe(topic, queue) {
    const countPending = () => this.#find(topic).subscriptions.find((subscription) => subscription.queue === queue)?.pending;
    this.#openDialog({
      title: `Unsubscribe ${queue} from ${topic}?`,
      text: () => `The queue keeps the messages that it has received.${describePending(countPending())}`,
      action: "Unsubscribe",
      danger: true,
      submit: async () => {
        const { messages } = await this.#session.request(subscriptionPath(topic, queue), { method: "DELETE" });
        return `Unsubscribed ${queue} from ${topic}${describeDiscarded(messages)}`;
      },
    });
  }

  #delete(topic) {
    this.#openDialog({
      title: `Delete ${topic}?`,
      text: () => {
        const { subscriptions, hidden_subscriptions: hiddenCount = 0, hidden_pending: hiddenPending = 0 } = this.#find(topic);
        const pending = subscriptions.reduce((sum, subscription) => sum + subscription.pending, hiddenPending);
        return `This removes the topic and its ${pluralize(subscriptions.length + hiddenCount, "subscription")}. The queues keep the messages that they have received.${describePending(pending)}`;
      },
      action: "Delete topic",
      danger: true,
      submit: async () => {
        const { messages } = await this.#session.request(topicPath(topic), { method: "DELETE" });
        return `Deleted ${topic}${describeDiscarded(messages)}`;
      },
    });
  }

  #publish(topic) {
    this.#openDialog({
      title: `Publish a message to ${topic}`,
      fields: MESSAGE_FIELDS,
      action: "Publish",
      submit: async (form) => {
        const body = { topic, ...readMessage(form) };
        const { copies } = await this.#session.request("publish", { method: "POST", body });
        this.#onPublish();
        return `Published to ${pluralize(copies, "queue")}`;
      },
    });
  }

  #renderSubscription(topic, subscription) {
    const { queue, pending } = subscription;
    const filter = formatFilter(subscription);
    return html`
      <li key=${queue}>
        <a href="#${encodeURIComponent(queue)}">${queue}</a>
        ${filter && html`<code>${filter}</code>`}
        ${pending > 0 && html`<span class="tag warn">${formatNumber(pending)} pending</span>`}
        <button class="plain" aria-label="Unsubscribe ${queue} from ${topic}" disabled=${this.#session.lacks("receive")}
          onClick=${() => this.#unsubscribe(topic, queue)}>Unsubscribe…</button>
      </li>`;
  }

  #renderSubscriptions({ topic, subscriptions, hidden_subscriptions: hiddenCount }) {
    if (!subscriptions.length && !hiddenCount) return html`<span class="soft">None, so messages are discarded</span>`;
    return html`
      <ul class="subscriptions">
        ${subscriptions.map((subscription) => this.#renderSubscription(topic, subscription))}
        ${hiddenCount && html`<li class="soft">${pluralize(hiddenCount, "queue")} that this token may not use</li>`}
      </ul>`;
  }

  /** Return the section that lists the topics. */
  render() {
    const { topics, complete } = this.#listing ?? { topics: [], complete: true };
    const textOf = ({ topic, subscriptions }) => [topic, ...subscriptions.map(({ queue }) => queue)].join("\n");
    return html`
      <section aria-labelledby="topics">
        <div class="head"><h2 id="topics">Topics</h2>
          <span class="right"><button disabled=${this.#session.lacks("receive")} onClick=${() => this.#subscribe()}>Subscribe a queue…</button></span>
        </div>
        <${Denied} session=${this.#session} actions=${{ send: "publish", receive: "change subscriptions", admin: "delete topics" }} />
        ${!complete && html`<p class="warn">Some topics may be missing, because their owner is unavailable.</p>`}
        <${Table} label="topics" rows=${topics} isLoaded=${this.#listing !== null} keyOf=${({ topic }) => topic} textOf=${textOf} empty="No topics yet. Subscribing a queue creates one." columns=${[
          { title: "Topic", name: true, cell: ({ topic }) => topic },
          { title: "Subscribed queues", name: true, cell: (row) => this.#renderSubscriptions(row) },
          { title: "Actions", cell: (row) => html`
            <span class="actions">
              <button aria-label="Publish to ${row.topic}" disabled=${this.#session.lacks("send")} onClick=${() => this.#publish(row.topic)}>Publish…</button>
              <button aria-label="Delete ${row.topic}" disabled=${this.#session.lacks("admin")} onClick=${() => this.#delete(row.topic)}>Delete…</button>
            </span>` },
        ]} />
      </section>`;
  }
}
