// The assessment in the health banner: what clients of the pair get right now, and what to do about it.

import { html } from "./kit.js";

/**
 * Return `{level, reason, action}` for the banner.
 *
 * `local` is this node's status. `peer` is the other node's status, or undefined if that node is not reporting.
 * `isReady` is the result of this node's /readyz.
 */
export function assessHealth(local, peer, isReady) {
  if (local.disk_problem) {
    const action = local.disk_problem.startsWith("Repairing") ? `Keep ${local.peer.id} running until the repair has finished.` : "Check this node's disk, and read its log.";
    return { level: isReady ? "degraded" : "unavailable", reason: local.disk_problem, action };
  }
  if (local.role === "primary") return assessPrimary(local, isReady);
  if (local.role === "replica") return assessReplica(local, peer, isReady);
  return {
    level: "unavailable",
    reason: "This node has no data yet, so reads get 503.",
    action: `Check that the primary${local.witness ? " and the witness are" : " is"} running and can reach this node. A new single node must list itself in --peers.`,
  };
}

function assessPrimary(local, isReady) {
  const replica = local.peer.id || "the replica";
  const reconnect = `Start ${replica}, or repair the connection to it.`;
  if (!isReady && local.degraded && local.witness && !local.witness.reachable) {
    return {
      level: "unavailable",
      reason: `This primary reaches neither ${replica} nor the witness, so clients get 503 here. The replica may have taken over.`,
      action: html`Check ${replica} first. If it is down and the witness cannot be restored, run ${promoteCommand(local)}.`,
    };
  }
  if (!isReady && local.degraded && local.mode === "strict") {
    return { level: "unavailable", reason: `Reads work, but writes get 503, because the pair is strict and ${replica} is not in step.`, action: reconnect };
  }
  if (!isReady) return { level: "unavailable", reason: "The primary rejects writes with 503.", action: local.degraded ? reconnect : "Read this node's log." };
  if (local.degraded) {
    return {
      level: "degraded",
      reason: `Reads and writes work, but writes are stored on one disk only, because ${replica} is not in step.`,
      action: local.link === "down" ? reconnect : `Wait for ${replica} to catch up.`,
    };
  }
  if (!local.peer.url) return { level: "healthy", reason: "Reads and writes work. This node has no replica, so writes are stored on one disk." };
  return assessConnectedPair(local);
}

function assessReplica(local, peer, isReady) {
  const primary = local.peer.id || "the primary";
  const reads = local.mode === "strict" && local.in_step ? "Reads still work." : "Reads get 503, because this node may have missed writes.";
  if (local.link === "down" && peer?.role === "primary") {
    return {
      level: "degraded",
      reason: `The primary ${primary} is running, but is not replicating to this node. ${reads}`,
      action: `Open the dashboard of ${primary}, and repair the connection between the nodes.`,
    };
  }
  if (local.link === "down") {
    return {
      level: "unavailable",
      reason: `This replica cannot reach the primary ${primary}. Writes here get 421. ${reads}`,
      action: local.witness?.failover_ready
        ? `Wait. This node takes over within seconds, unless ${primary} still reaches the witness.`
        : html`Start ${primary}, or repair the connection to it. If it is lost, make sure that it is stopped, and run ${promoteCommand(local)}.`,
    };
  }
  if (peer?.audit.failure) {
    return { level: "unavailable", reason: `The primary ${primary} cannot write its audit log, so writes get 503.`, action: `Check the disk of ${primary}.` };
  }
  if (!isReady || !local.in_step) {
    return { level: "degraded", reason: `This replica is not in step, so writes are stored only on ${primary}.`, action: "Wait for it to catch up." };
  }
  return assessConnectedPair(local);
}

function assessConnectedPair({ witness }) {
  const reason = "Reads and writes work, and every write is stored on both nodes.";
  if (!witness || witness.failover_ready) return { level: "healthy", reason };
  return { level: "degraded", reason: `${reason} Automatic failover is not possible: ${witness.reason}.`, action: "Check that the witness is running and that both nodes reach it." };
}

function promoteCommand({ url }) {
  return html`<code>secure-store promote --force --url ${url}</code>`;
}
