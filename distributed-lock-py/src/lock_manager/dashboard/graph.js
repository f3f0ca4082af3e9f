// Draws the wait-for graph. Each arrow points from a waiter to a client that blocks it.
// Clients that are not waiting appear in the leftmost column.

import { html, pluralize } from "./kit.js";

const BOX = { width: 126, height: 28 };
const LABEL_WIDTH = 82; // An edge runs straight below its lock name for this distance, and only then bends.
const BEND_WIDTH = 24;
const COLUMN_WIDTH = BOX.width + LABEL_WIDTH + BEND_WIDTH;
const ROW_HEIGHT = 42;
const ARC_HEIGHT = 44; // Space above the top row for the arrow of a rejected request.
const MAX_CLIENTS = 40;

const measuringContext = document.createElement("canvas").getContext("2d");

/** Shorten `text` with an ellipsis so that it fits in `width` pixels. */
function truncate(text, width) {
  measuringContext.font = `12.5px ${getComputedStyle(document.body).fontFamily}`; // Must match lock.css.
  const fits = (part) => measuringContext.measureText(part).width <= width;
  if (fits(text)) return text;
  let prefix = "";
  for (const character of text) {
    if (!fits(`${prefix}${character}…`)) break;
    prefix += character;
  }
  return `${prefix}…`;
}

/**
 * Render the current waits and the most recent deadlock, if any.
 *
 * `edges` is a list of {waiter, blocker, lock_name}. The first client in `deadlock.cycle` is the one whose
 * request was rejected. Once any wait in the cycle has ended, the cycle is drawn as a separate graph.
 */
export function waitGraph(edges, deadlock) {
  const shown = removeTransitiveEdges(edges);
  const cycle = deadlock?.cycle ?? [];
  const waits = cycle.slice(1).map((waiter, i) => ({ waiter, blocker: cycle[i + 2] ?? cycle[0], lock_name: "" }));
  const paths = waits.map(({ waiter, blocker }) => shortestPath(shown, waiter, blocker));
  if (paths.every(Boolean)) return renderGraph(shown, paths.flat(), deadlock);
  return html`${renderGraph(waits, waits, deadlock)}${shown.length > 0 && html`<p class="soft">Current waits:</p>${renderGraph(shown, [], null)}`}`;
}

/** Render one graph. `highlighted` lists the edges of the deadlock's cycle, which get the CSS class "lit". */
function renderGraph(edges, highlighted, deadlock) {
  const cycle = deadlock?.cycle ?? [];
  const positions = computeLayout([...highlighted, ...edges], cycle);
  const drawn = edges.filter((edge) => positions.has(edge.waiter) && positions.has(edge.blocker));
  const top = deadlock ? ARC_HEIGHT : 0;
  const width = Math.max(...[...positions.values()].map((position) => position.x)) + BOX.width + 2;
  const height = Math.max(...[...positions.values()].map((position) => position.y)) + BOX.height + 8 + top;
  return html`
    <div class="scroll"><svg class="waits" width=${width} height=${height} viewBox="-1 ${-1 - top} ${width} ${height}" aria-hidden="true">
      <defs>${["", "lit"].map((kind) => html`
        <marker id="arrow${kind}" class=${kind} viewBox="0 0 8 8" refX="7" refY="4" markerUnits="userSpaceOnUse" markerWidth="9" markerHeight="9" orient="auto"><path d="M0 0L8 4L0 8Z" /></marker>`)}
      </defs>
      ${drawn.map((edge) => {
        const from = positions.get(edge.waiter);
        const to = positions.get(edge.blocker);
        const kind = highlighted.includes(edge) ? "lit" : "";
        const [x, y, endX, endY] = [from.x, from.y + BOX.height / 2, to.x + BOX.width, to.y + BOX.height / 2];
        return html`<path key="${edge.waiter}\n${edge.blocker}\n${edge.lock_name}" class="edge ${kind}" marker-end="url(#arrow${kind})"
          d="M${x} ${y}H${x - LABEL_WIDTH}C${x - LABEL_WIDTH - BEND_WIDTH / 2} ${y} ${endX + BEND_WIDTH / 2} ${endY} ${endX + 2} ${endY}" />`;
      })}
      ${deadlock && html`<${RejectedEdge} from=${positions.get(cycle[0])} to=${positions.get(cycle[1])} locks=${deadlock.locks} />`}
      ${[...positions].map(([client, { x, y }]) => html`
        <g key=${client} class="client ${cycle.includes(client) ? "lit" : ""}" style=${{ transform: `translate(${x}px, ${y}px)` }}>
          <title>${client}</title>
          <rect width=${BOX.width} height=${BOX.height} rx="4" />
          <text x=${BOX.width / 2} y="18" text-anchor="middle">${truncate(client, BOX.width - 10)}</text>
          ${x > 0 && html`<text class="lock" x="-8" y="9" text-anchor="end">${truncate(locksOf(client, drawn), LABEL_WIDTH - 8)}</text>`}
        </g>`)}
    </svg></div>
    <ul class="visually-hidden">${drawn.filter((edge) => edge.lock_name).map((edge) => html`
      <li>${edge.waiter} waits for ${edge.blocker} (${edge.lock_name})</li>`)}
    </ul>
    ${positions.omitted > 0 && html`<p class="more">And ${pluralize(positions.omitted, "more client")}.</p>`}`;
}

/** Render the rejected request that would have closed the cycle. */
function RejectedEdge({ from, to, locks }) {
  if (!from || !to) return null;
  const [x, y, endX, endY] = [from.x + BOX.width / 2, from.y, to.x + BOX.width / 2, to.y];
  const arcTop = 12 - ARC_HEIGHT;
  return html`
    <path class="edge lit rejected" marker-end="url(#arrowlit)" d="M${x} ${y}C${x} ${arcTop} ${endX} ${arcTop} ${endX} ${endY - 2}" />
    <text class="lock lit" x=${(x + endX) / 2} y=${arcTop} text-anchor="middle">${truncate(locks.join(", "), COLUMN_WIDTH - 50)}: rejected</text>`;
}

/** Return the comma-separated names of the locks that `client` is waiting for. */
const locksOf = (client, edges) => [...new Set(edges.filter((edge) => edge.waiter === client).map((edge) => edge.lock_name))].filter(Boolean).join(", ");

/** Remove implied edges, so that each waiter points only to the client directly ahead of it in the queue. */
function removeTransitiveEdges(edges) {
  const known = new Set(edges.map((edge) => `${edge.lock_name}\n${edge.waiter}\n${edge.blocker}`));
  const blockersByWaiter = new Map();
  for (const { lock_name: lock, waiter, blocker } of edges) {
    const key = `${lock}\n${waiter}`;
    blockersByWaiter.set(key, [...(blockersByWaiter.get(key) ?? []), blocker]);
  }
  return edges.filter(({ lock_name: lock, waiter, blocker }) =>
    !blockersByWaiter.get(`${lock}\n${waiter}`).some((other) => other !== blocker && known.has(`${lock}\n${other}\n${blocker}`)));
}

/** Return the shortest list of edges from `waiter` to `blocker`, or null if there is no path. */
function shortestPath(edges, waiter, blocker) {
  const paths = new Map([[waiter, []]]);
  for (const [client, route] of paths) { // Iterating over a Map also visits entries added during the loop.
    for (const edge of edges) {
      if (edge.waiter !== client || paths.has(edge.blocker)) continue;
      if (edge.blocker === blocker) return [...route, edge];
      paths.set(edge.blocker, [...route, edge]);
    }
  }
  return null;
}

/**
 * Assign a position to each client: one column to the right of its blockers, and as close to their row as
 * possible. The clients in `cycle` go in the top row.
 *
 * Return a Map from client to {x, y}. Its `omitted` property counts the clients beyond MAX_CLIENTS.
 */
function computeLayout(edges, cycle) {
  const blockers = new Map();
  const allClients = new Set(edges.flatMap(({ waiter, blocker }) => [waiter, blocker]));
  for (const { waiter, blocker } of edges) { // Include an edge only if both its clients fit in the limit.
    const unknown = [blocker, waiter].filter((client) => !blockers.has(client));
    if (blockers.size + unknown.length > MAX_CLIENTS) continue;
    unknown.forEach((client) => blockers.set(client, []));
    blockers.get(waiter).push(blocker);
  }
  const depths = new Map();
  const depth = (client) => {
    if (!depths.has(client)) {
      depths.set(client, 0); // Stops the recursion if edges read at different times form a cycle.
      depths.set(client, Math.max(-1, ...blockers.get(client).map(depth)) + 1);
    }
    return depths.get(client);
  };
  const clients = [...blockers.keys()].sort((a, b) => depth(a) - depth(b) || cycle.includes(b) - cycle.includes(a));
  const positions = new Map();
  const nextFreeY = [];
  for (const client of clients) {
    const column = depth(client);
    const blockerYs = cycle.includes(client) ? [] : blockers.get(client).map((blocker) => positions.get(blocker)?.y ?? 0);
    const y = Math.max(nextFreeY[column] ?? 0, blockerYs.length ? Math.min(...blockerYs) : 0);
    nextFreeY[column] = y + ROW_HEIGHT;
    positions.set(client, { x: column * COLUMN_WIDTH, y });
  }
  positions.omitted = allClients.size - clients.length;
  return positions;
}
