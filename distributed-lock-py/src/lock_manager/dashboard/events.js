// The dashboard's list of recent events.

import { formatTimestamp, html } from "./kit.js";

const MAX_EVENTS = 20; // The node retains as many of each kind, so a new page shows the same list as an old one.
const DEADLOCK_HIGHLIGHT_MS = 60_000;

const EVENT_FORMATTERS = {
  lecture: ({ text }) => text, // Votes, and every protocol step with --log_level=lecture.
  leader: ({ leader_id: leader, term }) => (leader ? `${leader} is the leader in term ${term}` : `This node knows of no leader in term ${term}`),
  expired: ({ lock_name: lock, client_id: client, reason }) =>
    (reason === "lease" ? `The lease of ${client} on ${lock} expired` : `Reclaimed ${lock}: the grant never reached ${client}`),
  deadlock: ({ cycle, locks: requested }) => `Deadlock detected: ${cycle[0]} requested ${requested.join(", ")}`,
  forced: ({ lock_name: lock, client_id: client, reason }) => `Force-released ${lock} from ${client ?? "all holders"}: ${reason}`,
};

export class RecentEvents {
  #session;
  #entries = []; // Newest first: {text, at, times, bad}.
  #lastDeadlock = null;

  constructor(session) {
    this.#session = session;
  }

  /** Start again with the events from before the page connected, oldest first. */
  replace(events) {
    [this.#entries, this.#lastDeadlock] = [[], null];
    for (const event of events) this.record(event.kind, event);
  }

  /** Add an event. An event that the node may report late has its real time in `at_ms`. */
  record(kind, data) {
    const text = EVENT_FORMATTERS[kind](data);
    const at = data.at_ms ?? this.#session.now();
    if (kind === "deadlock") this.#lastDeadlock = { ...data, at };
    const times = this.#entries[0]?.text === text ? this.#entries.shift().times + 1 : 1;
    const entry = { text, at, times, bad: kind === "deadlock" || data.leader_id === null };
    this.#entries = [entry, ...this.#entries].sort((a, b) => b.at - a.at).slice(0, MAX_EVENTS);
  }

  /** The latest deadlock if it is recent enough to be highlighted, or else null. */
  get deadlock() {
    return this.#session.now() - this.#lastDeadlock?.at < DEADLOCK_HIGHLIGHT_MS ? this.#lastDeadlock : null;
  }

  render() {
    return html`
      <section aria-labelledby="events">
        <div class="head"><h2 id="events">Recent events</h2></div>
        ${this.#entries.length === 0 && html`<p class="empty">${this.#session.hasOpened ? "No events since this node started." : "Loading…"}</p>`}
        <ol class="events">${this.#entries.map(({ text, at, times, bad }) => html`
          <li key=${at + text}><time class="soft">${formatTimestamp(at)}</time> <span class=${bad ? "bad" : ""}>${text}${times > 1 && ` (${times} times)`}</span></li>`)}
        </ol>
      </section>`;
  }
}
