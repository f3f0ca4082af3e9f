// The dashboard's section that shows the ring beside the state of each node.

import { Table, describePeerError, html, nodeLink, pluralize } from "./kit.js";
import { Component } from "./preact.js";
import { Ring, colorOf } from "./ring.js";

/** Return the number of partitions without an owner. `ring` is null until it has been loaded. */
export const countLeaderless = (ring) => ring?.partitions.filter((partition) => !partition.owner).length ?? 0;

/** Return the ID of the node with this address, or else the address. */
export const nameOf = (ring, addr) => ring?.nodes.find((node) => node.addr === addr)?.id ?? addr;

/** The section of the ring. `ring` and `nodes` are the responses of GET /ring and GET /nodes. */
export class RingAndNodes extends Component {
  state = { highlighted: null }; // The address of the node under the mouse pointer.

  render({ ring, nodes }, { highlighted }) {
    const status = new Map(nodes.map((node) => [node.id, node]));
    const stateCell = (node) => {
      const { error } = status.get(node.id ?? node.addr) ?? {};
      if (error) return html`<span class="tag bad">Unreachable</span> <span class="bad">${describePeerError(error)}</span>`;
      return html`<span class="tag soft">${{ member: "Member", joining: "Joining", leaving: "Leaving" }[node.state]}</span>`;
    };
    const { change } = ring;
    const copies = Math.min(ring.replication_factor, ring.nodes.length);
    const leaderless = countLeaderless(ring);
    return html`
      <section aria-labelledby="ring">
        <div class="head"><h2 id="ring">Ring</h2>
          <span role="status" class=${leaderless ? "bad" : "soft"}>
            ${change
              ? `${nameOf(ring, change.addr)} ${change.kind === "join" ? "is joining" : "is leaving"}: ${change.moved} of ${change.partitions} partitions have moved`
              : leaderless ? `${leaderless} of ${ring.partitions.length} partitions have no owner` : `${copies} ${copies === 1 ? "replica" : "replicas"} of each partition`}
          </span>
        </div>
        <div class="ring-and-nodes">
          <${Ring} ring=${ring} highlighted=${highlighted} />
          <${Table} label="nodes" rows=${ring.nodes} keyOf=${(node) => node.addr} columns=${[
            { title: "Node", cell: (node) => html`
              <span onMouseEnter=${() => this.setState({ highlighted: node.addr })} onMouseLeave=${() => this.setState({ highlighted: null })}>
                <span class="swatch" style=${{ background: colorOf(node.position) }}></span>${nodeLink(node.id ?? node.addr, `${location.protocol}//${node.addr}`)}
              </span>` },
            { title: "Leads", cell: (node) => pluralize(node.owned, "partition") },
            { title: "State", cell: stateCell },
          ]} />
        </div>
      </section>`;
  }
}
