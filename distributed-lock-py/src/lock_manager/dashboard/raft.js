// Draws Raft live in classroom mode: each node's timer, the messages in flight, and the logs side by side.

import { html } from "./kit.js";
import { Component } from "./preact.js";

const POLL_INTERVAL_MS = 200;
// Messages are drawn with this delay, so that each one has been reported by the time that it leaves its sender.
const PLAYBACK_DELAY_MS = 300;
const UNREACHABLE_AFTER_MS = 1500;
const RETRY_DELAY_MS = 1000;
const SIZE = { width: 420, height: 340 };
const CIRCLE_RADIUS = 122; // Of the circle on which the nodes are placed.
const NODE_RADIUS = 41;
const TIMER_RADIUS = NODE_RADIUS + 6;
const LANE_OFFSET = 9; // Keeps messages in opposite directions apart.
const LOG_COLUMNS = { wide: 12, narrow: 6 };
const TERM_COLORS = 8;

/** The Raft section. `ids` lists the cluster's nodes, `session` sends the requests, and `isCut` tests a link. */
export class RaftDiagram extends Component {
  #reports = new Map(); // By node ID: the last response of GET /raft, and `at`, the time at which it arrived.
  #pollingIds = new Set();
  #frame = 0;

  componentDidMount() {
    const animate = () => {
      this.#frame = requestAnimationFrame(animate); // Browsers pause this, and so the polling, in a hidden tab.
      this.props.ids.forEach((id) => this.#poll(id));
      this.forceUpdate();
    };
    animate();
  }

  componentWillUnmount() {
    cancelAnimationFrame(this.#frame);
  }

  /** Reload one node's state. Each node is polled separately, so that a frozen node does not delay the others. */
  async #poll(id) {
    if (this.#pollingIds.has(id) || this.props.session.state !== "live") return;
    this.#pollingIds.add(id);
    let delayMs = POLL_INTERVAL_MS;
    try {
      const report = await this.props.session.request(`raft?node=${encodeURIComponent(id)}`);
      this.#reports.set(id, { ...report, at: performance.now() });
    } catch {
      delayMs = RETRY_DELAY_MS; // The node is drawn as unreachable once its last report is old.
    }
    setTimeout(() => this.#pollingIds.delete(id), delayMs);
  }

  render({ ids, isCut }) {
    const now = performance.now();
    const nodes = ids.map((id, i) => {
      const report = this.#reports.get(id);
      const angle = (2 * Math.PI * i) / ids.length;
      const x = SIZE.width / 2 + CIRCLE_RADIUS * 1.2 * Math.sin(angle);
      const y = SIZE.height / 2 - CIRCLE_RADIUS * Math.cos(angle) + (ids.length === 3 ? 20 : 0);
      const ageMs = report ? now - report.at : Infinity;
      return { id, x, y, report, ageMs, isReachable: ageMs < UNREACHABLE_AFTER_MS };
    });
    return html`
      <section aria-labelledby="raft">
        <div class="head"><h2 id="raft">Raft</h2>
          <span class="soft">A ring shows the time until the node starts an election, or until the leader's next heartbeat. A dashed link is down.</span>
        </div>
        <div class="columns">
          <svg class="raft" viewBox="0 0 ${SIZE.width} ${SIZE.height}" role="group" aria-label="Nodes and messages">
            ${nodes.flatMap((from, i) => nodes.slice(i + 1).map((to) => html`
              <line class=${isCut(from.id, to.id) || isCut(to.id, from.id) ? "cut" : ""} x1=${from.x} y1=${from.y} x2=${to.x} y2=${to.y} />`))}
            ${nodes.map((node) => html`<${NodeCircle} key=${node.id} node=${node} />`)}
            ${nodes.flatMap((node) => (node.report?.messages ?? []).map((message) =>
              html`<${MessageInFlight} message=${message} from=${node} to=${nodes.find(({ id }) => id === message.to)} />`))}
          </svg>
          <${Logs} nodes=${nodes} />
        </div>
      </section>`;
  }
}

function NodeCircle({ node: { id, x, y, report, ageMs, isReachable } }) {
  const role = isReachable ? report.role : "unreachable";
  const timerMs = isReachable ? Math.max(0, report.timer_ms - ageMs) : 0;
  const timerText = `${role === "leader" ? "heartbeat" : "election"} in ${(timerMs / 1000).toFixed(1)} s`;
  return html`
    <g class="node ${role}" transform="translate(${x} ${y})" role="img" aria-label="${id}: ${role}">
      <circle class="body" r=${NODE_RADIUS} />
      <text y="-9" class="id">${id}</text>
      <text y="6">${role}</text>
      ${isReachable && html`
        <circle class="timer" r=${TIMER_RADIUS} pathLength="1" stroke-dasharray="${timerMs / report.max_timer_ms} 1" transform="rotate(-90)" />
        <text y="20">term ${report.term}</text>
        <text class="note" y=${y < SIZE.height / 3 ? -TIMER_RADIUS - 8 : TIMER_RADIUS + 16}>${timerText}</text>`}
    </g>`;
}

/** A message between two nodes. A message that was dropped disappears halfway. */
function MessageInFlight({ message, from, to }) {
  const progress = (message.age_ms + from.ageMs - PLAYBACK_DELAY_MS) / from.report.message_delay_ms;
  if (!to || progress < 0 || progress > 1) return null;
  const length = Math.hypot(to.x - from.x, to.y - from.y);
  const [dx, dy] = [(to.x - from.x) / length, (to.y - from.y) / length];
  const distance = TIMER_RADIUS + (length - 2 * TIMER_RADIUS) * (message.is_dropped ? Math.min(progress, 0.5) : progress);
  const isLost = message.is_dropped && progress > 0.5;
  return html`
    <g class="message ${message.is_reply ? "reply" : ""} ${isLost ? "lost" : ""}"
      transform="translate(${from.x + dx * distance - dy * LANE_OFFSET} ${from.y + dy * distance + dx * LANE_OFFSET})">
      <circle r="6" /><text y="-10">${message.label}${isLost && ": lost"}</text>
    </g>`;
}

/** The end of each node's log, aligned by index. */
function Logs({ nodes }) {
  const lastIndex = Math.max(...nodes.map(({ report }) => report?.entries.at(-1)?.index ?? 0), 1);
  const firstIndex = Math.max(1, lastIndex - LOG_COLUMNS[matchMedia("(max-width: 40rem)").matches ? "narrow" : "wide"] + 1);
  const indexes = Array.from({ length: lastIndex - firstIndex + 1 }, (_, i) => firstIndex + i);
  const cell = (report, index) => {
    const entry = report?.entries.find((candidate) => candidate.index === index);
    if (!entry) return null;
    const state = index <= report.commit_index ? "committed" : "uncommitted";
    return html`<span class="entry ${state}" style=${{ "--term": `var(--c${1 + (entry.term % TERM_COLORS)})` }}
      title="Entry ${index}, term ${entry.term}, ${state}: ${entry.summary}">${entry.term}</span>`;
  };
  const newest = nodes.flatMap(({ report }) => report?.entries.filter(({ index }) => index === lastIndex) ?? [])[0];
  return html`
    <div>
      <div class="scroll"><table class="logs" aria-label="logs">
        <thead><tr><th scope="col">Log</th>${indexes.map((index) => html`<th scope="col">${index}</th>`)}<th scope="col">Voted for</th></tr></thead>
        <tbody>${nodes.map(({ id, report, isReachable }) => html`
          <tr key=${id} class=${isReachable ? "" : "stale"}>
            <th scope="row">${id}${!isReachable && report && html`<div class="soft">last seen</div>`}</th>
            ${indexes.map((index) => html`<td>${cell(report, index)}</td>`)}
            <td>${report?.voted_for}</td>
          </tr>`)}
        </tbody>
      </table></div>
      <p class="soft">Each box is a log entry and shows its term. A dashed box is not known to be committed on that node.</p>
      ${newest && html`<p>Entry ${lastIndex}: ${newest.summary}</p>`}
    </div>`;
}
