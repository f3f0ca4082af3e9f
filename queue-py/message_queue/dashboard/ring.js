// Draws the ring. Each partition is a sector in its leader's color, with its other replicas further inside.

import { html } from "./kit.js";

const COLOR_COUNT = 8; // --c1 … --c8 of page.css
const SIZE = 240;
const LEADER_RADII = [118, 88]; // outer and inner
const REPLICA_RADII = [85, 77, 69, 61, 53]; // one thin ring per replica
const GAP = 0.012; // between sectors, in radians

/** Return the color of the node at the given ring position. */
export const colorOf = (position) => `var(--c${(position % COLOR_COUNT) + 1})`;

/** `ring` is the response of GET /ring. `highlighted` is the address of the node whose partitions to highlight, or null. */
export function Ring({ ring, highlighted }) {
  const nodes = new Map(ring.nodes.map((node) => [node.addr, node]));
  const color = (addr) => (nodes.has(addr) ? colorOf(nodes.get(addr).position) : "var(--line)");
  const name = (addr) => nodes.get(addr)?.id ?? addr;
  const count = ring.partitions.length;
  const { change } = ring;
  return html`
    <svg class="ring" viewBox="${-SIZE / 2} ${-SIZE / 2} ${SIZE} ${SIZE}" role="img"
      aria-label="The ring: ${ring.nodes.map((node) => `${node.id ?? node.addr} leads ${node.owned} of ${count} partitions`).join(", ")}">
      ${ring.partitions.map(({ partition, owner, replicas }) => {
        const others = replicas.filter((addr) => addr !== owner);
        const tooltip = `Partition ${partition}: ${owner ? `led by ${name(owner)}` : "no leader"}, replicas on ${others.map(name).join(", ") || "no other node"}`;
        return html`
          <g key=${partition} class=${highlighted && highlighted !== owner ? "dim" : ""}>
            <title>${tooltip}</title>
            <path class=${owner ? "" : "orphan"} d=${sector(partition, count, ...LEADER_RADII)} style=${{ fill: owner ? color(owner) : "" }} />
            ${others.slice(0, REPLICA_RADII.length - 1).map((addr, i) => html`
              <path key=${i} d=${sector(partition, count, REPLICA_RADII[i], REPLICA_RADII[i + 1] + 2)} style=${{ fill: color(addr) }} />`)}
          </g>`;
      })}
      ${change
        ? html`<text class="big" y="-2">${change.moved} of ${change.partitions}</text><text y="14">moved</text>`
        : html`<text class="big" y="-2">${count}</text><text y="14">partitions</text>`}
    </svg>`;
}

/** Return the SVG path of sector `index` out of `total`, between two radii. */
function sector(index, total, outer, inner) {
  const [from, to] = [index, index + 1].map((i) => (2 * Math.PI * i) / total - Math.PI / 2);
  const point = (radius, angle) => `${(radius * Math.cos(angle)).toFixed(2)} ${(radius * Math.sin(angle)).toFixed(2)}`;
  const [start, end] = [from + GAP, to - GAP];
  return `M${point(outer, start)}A${outer} ${outer} 0 0 1 ${point(outer, end)}L${point(inner, end)}A${inner} ${inner} 0 0 0 ${point(inner, start)}Z`;
}
