// The queue's assessment of what clients get right now, for the dashboard's banner.

import { queueLink } from "./detail.js";
import { formatDuration, html, pluralize } from "./kit.js";
import { nameOf } from "./nodes.js";

const STALLED_MS = 30_000;
const MAX_STALLED = 3; // As in api/overview.py.
// These two are as in core/delivery/diagnosis.py.
const GROWING_BACKLOG = "There are more arrivals than acks";
const STUCK_WORK = / has (held|failed) |^Leases expire/;
// A node that rejects the page's token is running. These are the errors of nodekit/http/auth.py.
const TOKEN_ERRORS = ["Authorization token required or invalid", "Insufficient permissions"];

/** `ring` is the response of GET /ring, `nodes` that of GET /nodes, and `isReady` the result of GET /readyz. */
export function assessHealth(ring, nodes, isReady) {
  if (!ring || !nodes.length) return undefined;
  // A joining node does not count, because no partition depends on it yet.
  const members = ring.nodes.filter((node) => node.state !== "joining").map((node) => node.id ?? node.addr);
  const unreachable = nodes.filter(({ id, error }) => error && members.includes(id)).map(({ id }) => id);
  const down = `${unreachable.join(", ")} ${unreachable.length === 1 ? "is" : "are"} unreachable`;
  const restart = `Start ${unreachable.join(", ")} again, or restore the network connection.`;
  // The ring and /readyz report a failure only after a timeout, so the nodes' errors take precedence.
  const isDown = (addr) => nodes.some(({ id, error }) => id === nameOf(ring, addr) && unreachable.includes(id) && !TOKEN_ERRORS.includes(error));
  const lacksQuorum = ({ replicas }) => 2 * replicas.filter(isDown).length >= replicas.length;
  const leaderless = ring.partitions.filter((partition) => !partition.owner || isDown(partition.owner) || lacksQuorum(partition)).length;
  if (2 * unreachable.length >= members.length && (!isReady || ring.partitions.every(lacksQuorum))) {
    return { level: "unavailable", reason: `There is no quorum, because ${down}. Requests to this node fail with 503.`, action: restart };
  }
  if (leaderless) {
    return {
      level: leaderless === ring.partitions.length ? "unavailable" : "degraded",
      reason: `Requests for the queues of ${pluralize(leaderless, "partition")} wait or fail with 503 until an owner is elected.`,
      action: unreachable.length ? restart : "An election takes about two seconds. If this lasts longer, read the nodes' logs.",
    };
  }
  const withDiskTrouble = nodes.filter(({ status }) => status && status.disk !== "ok").map(({ id }) => id);
  if (withDiskTrouble.length) {
    return {
      level: "degraded",
      reason: `${withDiskTrouble.join(", ")} cannot write to disk. The other replicas take over, and without enough of them queues reject new messages.`,
      action: "Read the node's log. If the disk is full, free space or consume messages.",
    };
  }
  if (unreachable.length) {
    return { level: "degraded", reason: `All queues are served, but ${down}, so another failure may stop them.`, action: restart };
  }
  return isReady ? { level: "healthy", reason: "All queues are served, and every node is reachable." } : undefined;
}

/** Return whether a queue needs attention. A missing consumer or a failed attempt first gets time to resolve itself. */
function isStuck({ cause, stalled_ms }) {
  return cause && (STUCK_WORK.test(cause) || (stalled_ms >= STALLED_MS && !cause.startsWith(GROWING_BACKLOG)));
}

function remedyFor({ cause }) {
  return cause.includes(" has failed")
    ? "Open the queue to see the group and its first message. Fix the failure, or delete that message there or with \"message-queue purge QUEUE --id ID\"."
    : "Start a consumer, or check the one that holds the queue's in-flight messages.";
}

/** Describe the queues whose work is stuck. `stalled` is that field of GET /overview. */
export function findProblems(stalled = [], openQueue) {
  const stuck = stalled.filter(isStuck);
  const others = stuck.length === MAX_STALLED ? " Further queues may be waiting." : "";
  const describe = (queue) => (queue.stalled_ms >= STALLED_MS
    ? `has ${pluralize(queue.ready, "ready message")}, and has had no ack for ${formatDuration(queue.stalled_ms)}`
    : "has stuck work");
  return stuck.map((queue) => ({
    reason: html`${queueLink(queue.queue)} ${describe(queue)}. ${queue.queue !== openQueue && queue.cause}`, // The open queue shows its own cause.
    action: queue === stuck.at(-1) && `${[...new Set(stuck.map(remedyFor))].join(" ")}${others}`,
  }));
}
