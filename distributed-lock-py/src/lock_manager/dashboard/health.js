// Assesses what the lock manager's clients get right now, for the banner at the top of the dashboard.

import { html, nodeLink, pluralize } from "./kit.js";

const listIds = (members) => members.map((member) => member.id ?? `node ${member.position}`).join(", ");
const Links = ({ nodes }) => nodes.map((node, i) => html`${i > 0 && ", "}${nodeLink(node.id, node.url)}`);

/** Return the node that is the leader in the highest term, if any. A deposed leader may not have stepped down yet. */
export function findLeader(nodes) {
  return nodes.filter(({ status }) => status?.state === "LEADER").sort((a, b) => b.status.term - a.status.term)[0];
}

/** Return the `health` of `Frame`. `nodes` comes from GET /nodes, and starts with the node that serves this page. */
export function assessHealth(nodes) {
  if (nodes.length === 0) return undefined;
  const [{ id, status }, ...others] = nodes;
  const leader = findLeader(nodes);
  const voters = status.peers.filter((member) => member.voter);
  const majority = Math.floor(voters.length / 2) + 1;
  const isUnreachable = (member) => !member.connected;

  if (status.repair) {
    return {
      level: leader ? "degraded" : "unavailable",
      reason: `This node has lost its data, and does not vote until it is repaired. ${leader ? `${leader.id} serves the clients.` : "None of the nodes that respond is the leader."}`,
      action: leader ? "Wait for the repair, and check this node's disk." : "Start the other nodes. If a majority has lost its data, recover the cluster.",
    };
  }
  if (leader && leader.id !== status.leader_id && leader.id !== id && leader.status.term >= status.term) {
    const isCutOff = status.peers.some((member) => member.id === leader.id && !member.connected);
    return {
      level: "degraded",
      reason: `This node ${isCutOff ? "is cut off from" : "has not heard from"} the leader, so it cannot serve requests. ${leader.id} is the leader in term ${leader.status.term}, and serves the clients that can reach it.`,
      action: html`Open the dashboard of <${Links} nodes=${[leader]} />, and check the network between the nodes.`,
    };
  }
  if (voters.length > 0 && voters.length - voters.filter(isUnreachable).length < majority && !(leader && leader.id !== id)) {
    const silentNodes = others.filter((node) => !node.status);
    return {
      level: "unavailable",
      reason: `This node cannot reach ${listIds(voters.filter(isUnreachable))}, so it has no majority and cannot grant or release locks.${silentNodes.length >= majority ? " If the other nodes are running, they may have elected a leader without it." : ""}`,
      action: html`Open the dashboards of <${Links} nodes=${others} />. Start any node that is down, or repair the network.`,
    };
  }
  if (!status.leader_id) {
    return {
      level: "unavailable",
      reason: "This node knows of no leader, so it cannot grant or release locks. Held locks stay held.",
      action: "Wait for the election. If it does not end, check that all nodes are running, and read their logs.",
    };
  }
  const missing = (leader?.status ?? status).peers.filter(isUnreachable);
  if (missing.some((member) => member.id === status.leader_id)) {
    return {
      level: "unavailable",
      reason: `This node has lost its connection to the leader, ${status.leader_id}.`,
      action: "Wait for the election of a new leader.",
    };
  }
  const repairing = nodes.filter((node) => node.status?.repair);
  if (repairing.length > 0) {
    return {
      level: "degraded",
      reason: `Clients are served, but ${listIds(repairing)} must be repaired after a loss of data, and cannot vote until then.`,
      action: "Keep the other nodes running until the repair is complete. The table of nodes shows its progress.",
    };
  }
  if (missing.length > 0) {
    const spareCount = voters.length - missing.filter((member) => member.voter).length - majority;
    return {
      level: "degraded",
      reason: `Clients are served, but the leader cannot reach ${listIds(missing)}. ${spareCount > 0 ? `The cluster tolerates ${pluralize(spareCount, "more failure")}.` : "One more failure stops the service."}`,
      action: `Start ${listIds(missing)}, or check the network. A node with a new, empty disk repairs itself.`,
    };
  }
  const badDisks = nodes.filter((node) => node.status?.disk_warnings?.length > 0);
  if (badDisks.length > 0) {
    return {
      level: "degraded",
      reason: `${status.leader_id} is the leader, but there is a problem with the disk of ${listIds(badDisks)}.`,
      action: "Free space on the disk, or replace it. The table of nodes shows the problem.",
    };
  }
  return { level: "healthy", reason: `Clients are served. ${status.leader_id} is the leader, and every node is connected.` };
}
