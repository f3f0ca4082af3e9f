// The dashboard's table of nodes.

import { findLeader } from "./health.js";
import { Bar, Table, describePeerError, formatNumber, html, nodeLink } from "./kit.js";

const ROLES = { LEADER: "Leader", FOLLOWER: "Follower", CANDIDATE: "Candidate" };

/** The section of the nodes. `nodes` comes from GET /nodes. */
export function Nodes({ nodes }) {
  const highestCommitIndex = Math.max(...nodes.map(({ status }) => status?.commit_index ?? 0), 1);
  const leader = findLeader(nodes);
  const role = ({ status }) => (status
    ? html`<span class="tag ${status.state === "LEADER" ? "strong" : status.state === "CANDIDATE" ? "warn" : "soft"}">${ROLES[status.state]}</span>`
    : html`<span class="tag bad">Unreachable</span>`);
  const applied = ({ status, error }) => {
    if (!status) return html`<span class="bad">${describePeerError(error)}</span>`;
    const behind = highestCommitIndex - status.applied_index;
    return html`
      <span class="beside">${formatNumber(status.applied_index)}<${Bar} value=${status.applied_index} max=${highestCommitIndex} label="applied ${formatNumber(status.applied_index)} of ${formatNumber(highestCommitIndex)}" />
      <span class=${behind > 1000 ? "warn" : "soft"}>${behind > 0 ? `${formatNumber(behind)} behind` : leader && "up to date"}</span></span>`;
  };
  const diskProblems = ({ status }) => [status?.repair, ...(status?.disk_warnings ?? [])].filter(Boolean);
  const disk = (node) => diskProblems(node).map((problem) => html`<div class="warn">${problem}.</div>`);
  return html`
    <section aria-labelledby="nodes">
      <div class="head">
        <h2 id="nodes">Nodes</h2>
        <span role="status" class=${leader ? "soft" : "bad"}>
          ${leader ? `${leader.id} is the leader in term ${leader.status.term}` : nodes.length > 0 && "None of the nodes that respond is the leader"}
        </span>
      </div>
      <${Table} label="nodes" rows=${nodes} keyOf=${(node) => node.id} columns=${[
        { title: "Node", cell: (node) => nodeLink(node.id, node.url) },
        { title: "Role", cell: role },
        { title: "Term", cell: (node) => node.status?.term, number: true },
        { title: "Applied", cell: applied },
        ...(nodes.some((node) => diskProblems(node).length > 0) ? [{ title: "Disk", cell: disk }] : []),
      ]} />
    </section>`;
}
