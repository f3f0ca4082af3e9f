// The replication section: the role of each node and the lag of the replica.

import { formatDuration, formatNumber, html, nodeLink } from "./kit.js";

const STALE_AFTER_MS = 4000; // A node normally reports its state every second.

export class Pair {
  #states = new Map(); // Maps a node's name to its latest status and the time of arrival.

  onState(state) {
    this.#states.set(state.id, { ...state, at: Date.now() });
  }

  /** Return the latest status of this node, and that of its peer if the peer is still reporting. */
  statuses(localId) {
    const local = this.#states.get(localId);
    const peer = this.#states.get(local?.peer.id);
    // A report that still shows a connection predates the disconnection.
    const isCurrent = peer && Date.now() - peer.at < STALE_AFTER_MS && (local.link !== "down" || peer.link === "down");
    return { local, peer: isCurrent ? peer : undefined };
  }

  draw(localId) {
    const { local, peer } = this.statuses(localId);
    if (!local) return null;
    const isPeerReporting = peer !== undefined;
    const unreachablePeer = local.peer.id || local.peer.url ? { id: local.peer.id || "peer", url: local.peer.url } : null;
    const nodes = [local, isPeerReporting ? peer : unreachablePeer].filter(Boolean);
    if (nodes[1]?.role === "primary" || local.role === "replica") nodes.reverse();
    const [primary, replica] = nodes;
    return html`
      <section aria-labelledby="pair">
        <div class="head"><h2 id="pair">Replication</h2><span class="soft">${MODES[local.mode]}</span></div>
        <div class="pair">
          ${node(primary, localId)}
          ${replica && html`${link(local, primary, replica, isPeerReporting)}${node(replica, localId)}`}
        </div>
        ${local.witness && failoverReadiness(local.witness)}
      </section>`;
  }
}

const MODES = {
  available: "Available mode: the primary continues alone if the replica is down",
  strict: "Strict mode: writes require both nodes",
};

function node({ id, url, role, last_seq: seq, audit, disk_problem: diskProblem }, localId) {
  return html`
    <div class="node">
      <div>${id === localId ? html`<strong>${id}</strong>` : nodeLink(id, url)} <span class="tag ${role === "primary" ? "strong" : ""}">${role ?? "unreachable"}</span></div>
      <div class="soft">${seq === undefined ? "no status" : `record ${formatNumber(seq)}`}</div>
      ${audit?.failure && html`<div class="bad">audit log: ${audit.failure}</div>`}
      ${diskProblem && html`<div class="bad">${diskProblem}</div>`}
    </div>`;
}

function failoverReadiness({ url, failover_ready: isReady, reason }) {
  return isReady
    ? html`<p class="soft">Automatic failover is ready (witness ${url}).</p>`
    : html`<p class="bad">Automatic failover is not possible: ${reason}.</p>`;
}

/** Render the connection between the nodes as a label and a solid or dashed arrow. */
function link(local, primary, replica, isPeerReporting) {
  const [tone, label] = describeLink(local, primary, replica, isPeerReporting);
  return html`<div class="link ${tone}"><span>${label}</span><i aria-hidden="true"></i></div>`;
}

function describeLink(local, primary, replica, isPeerReporting) {
  const lastContact = local.last_contact_ms_ago === null ? "" : `, last contact ${formatDuration(local.last_contact_ms_ago)} ago`;
  if (local.link === "down") return ["bad", `${local.refused ?? local.apart ?? "no connection"}${lastContact}`];
  if (!isPeerReporting) return ["warn", "connected"];
  const behind = primary.replica_lag ?? primary.last_seq - replica.last_seq;
  if (primary.in_step && !primary.degraded) return ["good", behind > 0 ? `in step, ${formatNumber(behind)} in flight` : "in step"];
  return ["warn", behind > 0 ? `catching up: ${formatNumber(behind)} records behind` : "catching up"];
}
