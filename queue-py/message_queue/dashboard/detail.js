// The dashboard's view of one queue: its backlog, its messages, and the actions on them.

import { History } from "./charts.js";
import {
  Denied, Loader, MAX_ROWS, Table, focus, formatBytes, formatDuration, formatJson, formatNumber, formatTimestamp, html, isJson,
  parseJson, pluralize, redraw,
} from "./kit.js";
import { Traffic, depth } from "./traffic.js";

const INITIAL_PEEK_LIMIT = 20;
const MAX_INLINE_CHARS = 100; // Longer JSON bodies are pretty-printed.
const MAX_PREVIEW_CHARS = 2000; // Longer bodies are truncated until the user expands them.
const TABS = { ready: "Ready", in_flight: "In flight", delayed: "Delayed", dead: "Dead letters" };
const DEPTHS = [{ label: "Ready", value: "ready" }, { label: "In flight", value: "in_flight" }, { label: "Delayed", value: "delayed", color: "c8" }];

const path = (queue, rest = "") => `queues/${encodeURIComponent(queue)}${rest}`;
const Metric = ({ label, children }) => html`<div><dt>${label}</dt><dd class="figure">${children}</dd></div>`;

/** Return a link to the view of a queue. */
export const queueLink = (queue) => html`<a href="#${encodeURIComponent(queue)}">${queue}</a>`;

/** Format a duration that was `ms` long at the time `at` of `performance.now()`. Return "" if it is unknown. */
export const formatAge = (ms, at) => (Number.isFinite(ms) ? formatDuration(ms + performance.now() - at) : "");

/** Format a body or a header, which is JSON text. A string keeps its quotes if it would otherwise look like another value. */
function formatBody(json) {
  const text = json.startsWith('"') && JSON.parse(json);
  if (text && text.trim() && !isJson(text)) return text;
  return formatJson(json, { isIndented: json.length > MAX_INLINE_CHARS });
}

/** Describe everything that a purge removes, as the command does. `pending` is null while a topic is unavailable. */
function describeContent(stats) {
  const [ready, inFlight, delayed] = [stats.ready, stats.in_flight, stats.delayed].map(formatNumber);
  const isKnown = Number.isFinite(stats.pending);
  const total = `${isKnown ? "" : "at least "}${pluralize(depth(stats) + (stats.pending ?? 0), "message")}`;
  return `${total}: ${ready} ready, ${inFlight} in flight, ${delayed} delayed and ${isKnown ? formatNumber(stats.pending) : "an unknown number"} pending in topics`;
}

function Reason({ message: { reason, nack_reason: nackReason, deliveries = 0 } }) {
  const times = deliveries === 1 ? "once" : `${formatNumber(deliveries)} times`;
  return html`
    ${nackReason && html`<div><code>${nackReason}</code></div>`}
    ${reason && html`<div class="soft ${nackReason ? "secondary" : ""}">${reason === "max_deliveries" ? `Delivered ${times}, never acknowledged` : `${reason}; delivered ${times}`}</div>`}`;
}

/** The open queue. Each has its own instance, so a dialog that outlives the view still acts on the queue that it names. */
export class QueueDetail {
  stats = null; // The response of GET /queues/{name}, and in `at` the time at which it arrived.
  loader;
  #pageLoader;
  #session;
  #error = ""; // Why the statistics could not be loaded.
  #tab = "ready";
  #page = null; // The response of the current tab's peek with `at`, or `{error}`. It is null while it is loading.
  #peekLimit = INITIAL_PEEK_LIMIT;
  #expandedId = null; // The ID of the message whose body is shown in full.
  #history = new History();
  #isClosed = false;

  constructor(session, name) {
    this.#session = session;
    this.name = name;
    this.loader = new Loader(session, (isCurrent) => this.#loadStats(isCurrent));
    this.#pageLoader = new Loader(session, (isCurrent) => this.#loadPage(isCurrent));
  }

  async #loadStats(isCurrent) {
    if (this.#isClosed) return 0;
    const stats = await this.#fetch(path(this.name), this.loader);
    if (!isCurrent()) return 0;
    // Browsers remove "." and ".." from a URL path, even when they are percent-encoded.
    this.#error = /^\.\.?$/.test(this.name) ? "A browser cannot open a queue with this name" : stats.error;
    this.stats = this.#error ? null : stats;
    if (!this.stats) return 450;
    if (this.#tab === "dead" && !stats.settings.dead_letter) this.#choose("ready");
    this.sample();
    this.#pageLoader.soon();
    return 450;
  }

  async #loadPage(isCurrent) {
    if (this.#isClosed || !this.stats) return 0;
    const [queue, state] = this.#tab === "dead" ? [this.stats.settings.dead_letter, "ready"] : [this.name, this.#tab];
    const page = await this.#fetch(path(queue, `/peek?max=${this.#peekLimit}&state=${state}`), this.#pageLoader);
    const messages = (page.messages ?? []).map((message) => ({ ...message, body: formatBody(message.body), headers: parseJson(message.headers, () => true) }));
    if (isCurrent()) this.#page = { ...page, messages };
    return Math.max(450, messages.reduce((sum, { body }) => sum + body.length, 0) / 200); // Poll less often when bodies are large.
  }

  /** Return a response with its time of arrival in `at`, or `{error}`. */
  async #fetch(target, loader) {
    try {
      return { ...(await this.#session.request(target, { verbatim: ["body", "headers"] })), at: performance.now() };
    } catch (error) {
      if (!error.status) throw error;
      if (error.status === 503) loader.soon(); // The partition is changing leaders.
      return { error: error.message };
    }
  }

  /** Add the statistics to the charts. The caller must know that they are current. */
  sample() {
    if (!this.stats) return;
    const { ready, in_flight, delayed, arrived, acked, failed, epoch } = this.stats;
    this.#history.record({ owner: { gauges: { ready, in_flight, delayed }, counters: { arrived, acked, failed }, epoch } });
  }

  /** Stop loading, because the user has left the view. */
  close() {
    this.#isClosed = true;
  }

  #choose(tab) {
    [this.#tab, this.#page, this.#peekLimit] = [tab, null, INITIAL_PEEK_LIMIT];
    this.#pageLoader.now();
    redraw();
  }

  /** Return whether a message on display has the given field. */
  #shows(field) {
    return this.#page?.messages.some((message) => field in message) ?? false;
  }

  // --- Actions ---------------------------------------------------------------------------------------

  /** Ask for confirmation of a request. `describe(response)` returns the notification. */
  #confirmAndRun(dialog, target, options, describe) {
    this.loader.now();
    this.#session.openDialog({
      ...dialog,
      submit: async () => describe(await this.#session.request(target, options)),
      settled: () => [this.loader, this.#pageLoader].forEach((loader) => loader.now()),
    });
  }

  #purge() {
    const text = () => {
      if (!this.stats) return "This removes the whole content of the queue. Its current size is unknown.";
      const deadLetters = this.stats.dead ? ` The dead letters in ${this.stats.settings.dead_letter} remain.` : "";
      return `This removes the whole content of the queue, which is currently ${describeContent(this.stats)}.${deadLetters}`;
    };
    this.#confirmAndRun(
      { title: `Purge ${this.name}?`, text, action: "Purge queue", danger: true },
      path(this.name, "/messages"), { method: "DELETE" },
      ({ messages }) => `Removed ${pluralize(messages, "message")} from ${this.name}`,
    );
  }

  #redrive() {
    const { dead, ready, settings } = this.stats;
    const destination = dead ? `to ${this.name}` : "to their source queues";
    const subject = dead ? `The messages in ${settings.dead_letter} that came from ${this.name}` : `Up to ${pluralize(ready, "message")}`;
    const text = () => `${subject} will be delivered again, with the attempt count reset. Fix the cause of the failures first.`;
    this.#confirmAndRun(
      { title: `Move the dead letters back ${destination}?`, text, action: "Move messages" },
      path(this.name, "/redrive"), { method: "POST" },
      ({ status, messages, remaining, queue }) => {
        const rest = {
          redriving: ". The move continues.",
          incomplete: `. The move ended early, because too many other messages are ahead in ${queue}.`,
        }[status] ?? (remaining ? `, which leaves ${formatNumber(remaining)} in ${queue}` : "");
        return `Moved ${pluralize(messages, "dead letter")} back ${destination}${rest}`;
      },
    );
  }

  #redriveOne({ id, source }) {
    this.#confirmAndRun(
      { title: `Move this dead letter back to ${source}?`, text: () => `Message ${id} will be delivered again, with the attempt count reset.`, action: "Move message" },
      path(this.name, "/redrive"), { method: "POST", body: { id } },
      ({ status, messages }) => (status === "redriving" ? `The dead letter is moving back to ${source}` : `Moved ${pluralize(messages, "dead letter")} back to ${source}`),
    );
  }

  #deleteOne({ id, queue }, title) {
    this.#confirmAndRun(
      { title, text: () => `This removes only message ${id} from ${queue}.`, action: "Delete message", danger: true },
      path(queue, `/messages/${id}`), { method: "DELETE" },
      ({ messages }) => `Removed ${pluralize(messages, "message")} from ${queue}`,
    );
  }

  // --- Rendering -------------------------------------------------------------------------------------

  /** Return the view. `nameOf(addr)` returns a node's ID, and `send(queue)` opens the dialog for a new message. */
  render(nameOf, send) {
    const { stats, name } = this;
    const tab = this.#tab;
    const copies = stats?.replicas.filter((addr) => addr !== stats.owner).map(nameOf).join(", ");
    const mayAdminister = !this.#session.lacks("admin");
    const isEnabled = Boolean(stats) && mayAdminister;
    const [whyNoRedrive, whyNoPurge] = isEnabled ? [this.#explainNoRedrive(), this.#explainNoPurge()] : [];
    const head = html`
      <p><a href="#">All queues</a></p>
      <div class="head detail"><h2 tabindex="-1" ref=${focus}>${name}</h2>
        <span class="soft">${stats && `partition ${stats.partition}, led by ${nameOf(stats.owner)}; ${copies ? `replicas on ${copies}` : "no other replica"}`}</span>
        <span class="right">
          <button disabled=${this.#session.lacks("send")} onClick=${() => send(name)}>Send…</button>
          <button disabled=${!isEnabled || Boolean(whyNoRedrive)} onClick=${() => this.#redrive()}>Redrive…</button>
          <button disabled=${!isEnabled || Boolean(whyNoPurge)} onClick=${() => this.#purge()}>Purge…</button>
        </span>
      </div>
      <${Denied} session=${this.#session} actions=${{ send: "send messages", admin: "purge, redrive or delete messages" }} />
      ${isEnabled && html`<p class="soft reasons">${whyNoRedrive} ${whyNoPurge}</p>`}`;
    if (!stats) return html`<section key=${name}>${head}${this.#error && html`<p class="bad" role="alert">${this.#error}</p>`}</section>`;
    return html`
      <section key=${name}>${head}
        ${stats.cause && html`<p class="cause warn">${stats.cause}</p>`}
        ${stats.blocking_message && this.#renderBlockedGroup(stats.blocking_message, mayAdminister)}
        <dl class="figures">
          <${Metric} label="Consumers">${formatNumber(stats.consumers)}<//>
          <${Metric} label="Waiting consumers">${formatNumber(stats.waiting_consumers)}<//>
          <${Metric} label="Oldest">${formatAge(stats.oldest_age_ms, stats.at) || "none"}<//>
          ${stats.pending > 0 && html`<${Metric} label="Pending in topics">${formatNumber(stats.pending)}<//>`}
          <${Metric} label="Size">${formatBytes(stats.bytes)}<//>
          <${Metric} label="Arrived / acked / failed, under this owner">${[stats.arrived, stats.acked, stats.failed].map(formatNumber).join(" / ")}<//>
        </dl>
        <${Traffic} history=${this.#history} depths=${DEPTHS} />
        <div class="states" role="group" aria-label="Messages by state">
          ${Object.entries(TABS).filter(([key]) => key !== "dead" || stats.settings.dead_letter).map(([key, title]) => html`
            <button aria-pressed=${String(key === tab)} onClick=${() => this.#choose(key)}>${title} <strong>${formatNumber(stats[key])}</strong></button>`)}
        </div>
        ${tab === "dead" && html`
          <p class="soft">These are the messages of ${queueLink(stats.settings.dead_letter)}, which other queues can share. Open that queue to redrive or delete the dead letters of the others.</p>`}
        ${this.#page?.error ? html`<p class="bad" role="alert">${this.#page.error}</p>` : this.#renderMessages(mayAdminister)}
      </section>`;
  }

  /** Return why Redrive is disabled, or "". It moves the queue's own dead letters if it has any, and otherwise those that it holds. */
  #explainNoRedrive() {
    if (!this.stats.dead) return this.#shows("source") ? "" : "Redrive is disabled, because this list has no dead letters.";
    return this.#tab !== "dead" && this.#shows("source")
      ? "Redrive is disabled here, because it would move this queue's own dead letters, which are under “Dead letters”." : "";
  }

  /** Return why Purge is disabled, or "". A tab other than "Ready" offers it only if the tab shows everything that it removes. */
  #explainNoPurge() {
    const { stats } = this;
    if (this.#tab === "dead") return `Purge is disabled here, because it keeps the dead letters. Open ${stats.settings.dead_letter} to purge them.`;
    if (depth(stats) === 0 && stats.pending === 0) return "Purge is disabled, because the queue is empty.";
    return this.#tab === "ready" || stats[this.#tab] === depth(stats) + (stats.pending ?? 0)
      ? "" : "Purge is disabled here, because it removes the messages in every state. Select “Ready” to purge.";
  }

  #renderBlockedGroup({ id, group_id: group, failures, nack_reason: nackReason }, mayAdminister) {
    const remove = () => this.#deleteOne({ id, queue: this.name }, `Delete the message that blocks ${group}?`);
    return html`
      <div class="blocked" role="note" aria-label="Blocked group">
        <p>The group <strong>${group}</strong> waits for message <code>${id}</code>, which has had ${pluralize(failures, "failed attempt")}.
          ${nackReason && html`${" "}The last reason was <code>${nackReason}</code>.`}</p>
        <p>What to do: Fix the failure, and the group continues in order at the next retry. To continue without the message, delete it while no${" "}
          consumer holds it, or set the queue's <code>max_deliveries</code> so that it becomes a dead letter.</p>
        <p><button class="small" disabled=${!mayAdminister} onClick=${remove}>Delete this message…</button></p>
      </div>`;
  }

  #renderBody({ id, body }) {
    const isTruncated = body.length > MAX_PREVIEW_CHARS && id !== this.#expandedId;
    const toggle = () => { this.#expandedId = isTruncated ? id : null; redraw(); };
    return html`
      <pre class="body">${isTruncated ? `${body.slice(0, MAX_PREVIEW_CHARS)}…` : body}</pre>
      ${body.length > MAX_PREVIEW_CHARS && html`<button class="plain" onClick=${toggle}>${isTruncated ? "Show all" : "Show less"}</button>`}`;
  }

  #renderActions(message, mayAdminister) {
    if (this.#tab === "in_flight") return html`<span class="soft">None while a consumer holds it</span>`;
    if (!message.source) return html`<span class="soft">None, because it is not a dead letter</span>`;
    // The dead letter of another queue is handled in that queue's view, or in the view of the dead-letter queue.
    if (this.#tab === "dead" && message.source !== this.name) return html`<span class="soft">None, because it is from another queue</span>`;
    return html`
      <span class="actions">
        <button class="small" aria-label="Redrive ${message.id}" disabled=${!mayAdminister} onClick=${() => this.#redriveOne(message)}>Redrive…</button>
        <button class="small" aria-label="Delete ${message.id}" disabled=${!mayAdminister}
          onClick=${() => this.#deleteOne(message, "Delete this dead letter?")}>Delete…</button>
      </span>`;
  }

  #renderMessages(mayAdminister) {
    const { messages = [], omitted = 0, at } = this.#page ?? {};
    // The tab's count also covers leased dead letters.
    const total = this.#page && this.#tab === "dead" ? this.stats[this.#tab] : messages.length + omitted;
    const canShowMore = messages.length === this.#peekLimit && this.#peekLimit < MAX_ROWS;
    const hasDeadLetters = this.#shows("source");
    const columns = [
      { title: "Body", name: true, cell: (message) => this.#renderBody(message) },
      this.#shows("group_id") && { title: "Group", name: true, cell: (message) => message.group_id },
      this.#shows("held_ms") && { title: "Consumer", name: true, cell: (message) => message.consumer ?? "unknown" },
      this.#shows("held_ms") && { title: "Held for", number: true, cell: (message) => formatAge(message.held_ms, at) },
      messages.some(({ source }) => source && source !== this.name) && { title: "Source", name: true, cell: ({ source }) => source && queueLink(source) },
      (hasDeadLetters || this.#shows("nack_reason")) && { title: "Reason", name: true, cell: (message) => html`<${Reason} message=${message} />` },
      messages.some(({ headers }) => Object.keys(headers).length) && {
        title: "Headers", name: true, secondary: true, cell: ({ headers }) => Object.entries(headers).map(([key, value]) => html`<div>${key}: ${formatBody(value)}</div>`),
      },
      !hasDeadLetters && { title: "Attempts", number: true, secondary: true, cell: (message) => message.attempt },
      { title: "Enqueued", secondary: hasDeadLetters || this.#shows("held_ms"), cell: (message) => formatTimestamp(Date.parse(message.enqueued_at)) },
      { title: "ID and SQS ID", secondary: true, cell: ({ id, sqs_id: sqsId }) => html`<div class="ids"><code>${id}</code><br /><code class="soft">${sqsId}</code></div>` },
      hasDeadLetters && { title: "Actions", cell: (message) => this.#renderActions(message, mayAdminister) },
    ];
    return html`
      <${Table} key=${this.#tab} label="messages" rows=${messages} isLoaded=${this.#page !== null} columns=${columns.filter(Boolean)}
        keyOf=${(message) => message.id} textOf=${({ body, ...rest }) => body + JSON.stringify(rest)} empty=${total ? "" : "No messages."} />
      ${total > messages.length && html`
        <p class="more">The first ${messages.length} of ${formatNumber(total)}. A search covers only these. ${canShowMore
          ? html`<button class="plain" onClick=${() => { this.#peekLimit = MAX_ROWS; this.#pageLoader.now(); }}>Show more</button>`
          : html`<code>message-queue peek</code> lists up to 1,000.`}</p>`}`;
  }
}
