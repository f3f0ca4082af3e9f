// The dashboard's list of topics and their subscriptions, with the actions that change them.

import { Loader, Table, confirmDialog, formatNumber, html, parseUserValue, pluralize, runAction } from "./kit.js";

const RELOAD_MS = 1900;

const topicPath = (topic) => `topics/${encodeURIComponent(topic)}`;
const subscriptionPath = (topic, queue) => `${topicPath(topic)}/subscriptions/${encodeURIComponent(queue)}`;
/** Parse an optional JSON field of a dialog. The node rejects text that is not a JSON object. */
const parseOptional = (text) => (text.trim() ? parseUserValue(text) : null);

/** The topics of the cluster. `live` is the dashboard's connection, and `onPublish()` is called after each publish. */
export class Topics {
  #live;
  #onPublish;
  #listing = null; // The latest response of GET /topics.

  constructor(live, onPublish) {
    this.#live = live;
    this.#onPublish = onPublish;
    this.loader = new Loader(async (isCurrent) => {
      const listing = await live.request("topics", { verbatim: "filter" });
      if (isCurrent()) this.#listing = listing;
      if (!listing.complete) this.loader.soon();
      return RELOAD_MS;
    });
  }

  async #change(method, path, body, description) {
    await runAction(() => this.#live.request(path, { method, body }), () => description);
    this.loader.now();
  }

  async #subscribe() {
    const form = await confirmDialog({
      title: "Subscribe a queue to a topic",
      text: "The queue receives a copy of each later message. The topic is created if it does not exist.",
      fields: [
        { name: "topic", label: "Topic", required: true },
        { name: "queue", label: "Queue", required: true },
        { name: "filter", label: "Filter", hint: 'Optional. The headers that a message must have, such as {"kind": ["order", "refund"]}.' },
      ],
      action: "Subscribe",
    });
    if (!form) return;
    const body = { filter: parseOptional(form.filter) };
    await this.#change("PUT", subscriptionPath(form.topic, form.queue), body, `Subscribed ${form.queue} to ${form.topic}`);
  }

  async #unsubscribe(topic, { queue, pending }) {
    const confirmed = await confirmDialog({
      title: `Unsubscribe ${queue} from ${topic}?`,
      text: `The queue keeps its messages.${pending ? ` ${pluralize(pending, "pending message")} will not reach it.` : ""}`,
      action: "Unsubscribe",
      danger: true,
    });
    if (confirmed) await this.#change("DELETE", subscriptionPath(topic, queue), undefined, `Unsubscribed ${queue} from ${topic}`);
  }

  async #delete({ topic, subscriptions }) {
    const confirmed = await confirmDialog({
      title: `Delete ${topic}?`,
      text: `This removes the topic and its ${pluralize(subscriptions.length, "subscription")}. The queues keep their messages.`,
      action: "Delete topic",
      danger: true,
    });
    if (confirmed) await this.#change("DELETE", topicPath(topic), undefined, `Deleted ${topic}`);
  }

  async #publish(topic) {
    const form = await confirmDialog({
      title: `Publish a message to ${topic}`,
      fields: [
        { name: "body", label: "Body", lines: true, required: true, hint: "Input that is not valid JSON is sent as a string." },
        { name: "headers", label: "Headers", hint: 'Optional. A JSON object, such as {"kind": "order"}.' },
      ],
      action: "Publish",
    });
    if (!form) return;
    const body = { topic, body: parseUserValue(form.body), headers: parseOptional(form.headers) };
    await runAction(() => this.#live.request("publish", { method: "POST", body }), ({ copies }) => `Published to ${pluralize(copies, "queue")}`);
    this.loader.now();
    this.#onPublish();
  }

  #renderSubscription(topic, subscription) {
    const { queue, filter, pending } = subscription;
    return html`
      <li key=${queue}>
        <a href="#${encodeURIComponent(queue)}">${queue}</a>
        ${filter && html`<code>${JSON.stringify(filter)}</code>`}
        ${pending > 0 && html`<span class="tag warn">${formatNumber(pending)} pending</span>`}
        <button class="plain" aria-label="Unsubscribe ${queue} from ${topic}" onClick=${() => this.#unsubscribe(topic, subscription)}>Unsubscribe…</button>
      </li>`;
  }

  /** Return the section that lists the topics. */
  render() {
    const { topics, complete } = this.#listing ?? { topics: [], complete: true };
    const textOf = ({ topic, subscriptions }) => [topic, ...subscriptions.map(({ queue }) => queue)].join("\n");
    return html`
      <section aria-labelledby="topics">
        <div class="head"><h2 id="topics">Topics</h2>
          <span class="right"><button onClick=${() => this.#subscribe()}>Subscribe a queue…</button></span>
        </div>
        ${!complete && html`<p class="warn">Some topics may be missing, because their owner is unavailable.</p>`}
        <${Table} label="topics" rows=${topics} isLoaded=${this.#listing !== null} keyOf=${({ topic }) => topic} textOf=${textOf} empty="No topics yet. Subscribing a queue creates one." columns=${[
          { title: "Topic", name: true, cell: ({ topic }) => topic },
          { title: "Subscribed queues", name: true, cell: ({ topic, subscriptions }) => (subscriptions.length
            ? html`<ul class="subscriptions">${subscriptions.map((subscription) => this.#renderSubscription(topic, subscription))}</ul>`
            : html`<span class="soft">None, so messages are discarded</span>`) },
          { title: "Actions", cell: (row) => html`
            <span class="actions">
              <button aria-label="Publish to ${row.topic}" onClick=${() => this.#publish(row.topic)}>Publish…</button>
              <button aria-label="Delete ${row.topic}" onClick=${() => this.#delete(row)}>Delete…</button>
            </span>` },
        ]} />
      </section>`;
  }
}
