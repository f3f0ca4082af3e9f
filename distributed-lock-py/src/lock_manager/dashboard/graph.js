// The wait-for graph as a picture: who waits for nobody stands left, arrows lead to whom somebody waits for.

import { html, many } from "./kit.js";

const BOX = { width: 126, height: 28 };
const COLUMN = 226; // between them is room for the name of a lock
const ROW = 42;
const ARC = 44; // above the top row, for the refused wait
const CLIENTS = 40;

const ruler = document.createElement("canvas").getContext("2d");

/** As much of `text` as fits into `width` px. */
function short(text, width) {
  ruler.font = `12.5px ${getComputedStyle(document.body).fontFamily}`; // (lock.css)
  const fits = (part) => ruler.measureText(part).width <= width;
  if (fits(text)) return text;
  let begin = "";
  for (const letter of text) {
    if (!fits(`${begin}${letter}…`)) break;
    begin += letter;
  }
  return `${begin}…`;
}

/**
 * `edges`: {waiter, blocker, lock_name}; `refused`: the last deadlock, whose first client was told so instead
 * of having to wait. Once one of its waits has ended, it is drawn apart from those of now.
 */
export function waitGraph(edges, refused) {
  const shown = withoutDetours(edges);
  const cycle = refused?.cycle ?? [];
  const waits = cycle.slice(1).map((waiter, i) => ({ waiter, blocker: cycle[i + 2] ?? cycle[0], lock_name: "" }));
  const ways = waits.map(({ waiter, blocker }) => path(shown, waiter, blocker));
  if (ways.every(Boolean)) return picture(shown, ways.flat(), refused);
  return html`${picture(waits, waits, refused)}${shown.length > 0 && html`<p class="soft">Now:</p>${picture(shown, [], null)}`}`;
}

/** `lit`: those of `edges` that `refused` would have made a cycle of. */
function picture(edges, lit, refused) {
  const cycle = refused?.cycle ?? [];
  const places = placed([...lit, ...edges], cycle);
  const drawn = edges.filter((edge) => places.has(edge.waiter) && places.has(edge.blocker));
  const top = refused ? ARC : 0;
  const width = Math.max(...[...places.values()].map((place) => place.x)) + BOX.width + 2;
  const height = Math.max(...[...places.values()].map((place) => place.y)) + BOX.height + 8 + top;
  return html`
    <div class="scroll"><svg class="waits" width=${width} height=${height} viewBox="-1 ${-1 - top} ${width} ${height}" aria-hidden="true">
      <defs>${["", "lit"].map((kind) => html`
        <marker id="arrow${kind}" class=${kind} viewBox="0 0 8 8" refX="7" refY="4" markerUnits="userSpaceOnUse" markerWidth="9" markerHeight="9" orient="auto"><path d="M0 0L8 4L0 8Z" /></marker>`)}
      </defs>
      ${drawn.map((edge) => {
        const from = places.get(edge.waiter);
        const to = places.get(edge.blocker);
        const kind = lit.includes(edge) ? "lit" : "";
        const [x, y, endX, endY] = [from.x, from.y + BOX.height / 2, to.x + BOX.width, to.y + BOX.height / 2];
        return html`<path key="${edge.waiter}\n${edge.blocker}\n${edge.lock_name}" class="edge ${kind}" marker-end="url(#arrow${kind})"
          d="M${x} ${y}C${x - 60} ${y} ${endX + 60} ${endY} ${endX + 2} ${endY}" />`;
      })}
      ${refused && html`<${Refused} from=${places.get(cycle[0])} to=${places.get(cycle[1])} locks=${refused.locks} />`}
      ${[...places].map(([client, { x, y }]) => html`
        <g key=${client} class="client ${cycle.includes(client) ? "lit" : ""}" style=${{ transform: `translate(${x}px, ${y}px)` }}>
          <title>${client}</title>
          <rect width=${BOX.width} height=${BOX.height} rx="4" />
          <text x=${BOX.width / 2} y="18" text-anchor="middle">${short(client, BOX.width - 10)}</text>
          ${x > 0 && html`<text class="lock" x="-8" y="9" text-anchor="end">${short(locksOf(client, drawn), COLUMN - BOX.width - 8)}</text>`}
        </g>`)}
    </svg></div>
    <ul class="unseen">${drawn.filter((edge) => edge.lock_name).map((edge) => html`
      <li>${edge.waiter} waits for ${edge.blocker} (${edge.lock_name})</li>`)}
    </ul>
    ${places.rest > 0 && html`<p class="more">And ${many(places.rest, "more client")}.</p>`}`;
}

/** The wait that would have closed the cycle. */
function Refused({ from, to, locks }) {
  if (!from || !to) return null;
  const [x, y, endX, endY] = [from.x + BOX.width / 2, from.y, to.x + BOX.width / 2, to.y];
  const high = 12 - ARC;
  return html`
    <path class="edge lit refused" marker-end="url(#arrowlit)" d="M${x} ${y}C${x} ${high} ${endX} ${high} ${endX} ${endY - 2}" />
    <text class="lock lit" x=${(x + endX) / 2} y=${high} text-anchor="middle">${short(locks.join(", "), COLUMN - 50)}: refused</text>`;
}

const locksOf = (client, edges) => [...new Set(edges.filter((edge) => edge.waiter === client).map((edge) => edge.lock_name))].filter(Boolean).join(", ");

/** Of a queue each waiter is shown behind the one before it, not behind everybody before it. */
function withoutDetours(edges) {
  const known = new Set(edges.map((edge) => `${edge.lock_name}\n${edge.waiter}\n${edge.blocker}`));
  const between = new Map();
  for (const { lock_name: lock, waiter, blocker } of edges) {
    const key = `${lock}\n${waiter}`;
    between.set(key, [...(between.get(key) ?? []), blocker]);
  }
  return edges.filter(({ lock_name: lock, waiter, blocker }) =>
    !between.get(`${lock}\n${waiter}`).some((other) => other !== blocker && known.has(`${lock}\n${other}\n${blocker}`)));
}

/** The edges from `waiter` to `blocker`, over as few others as possible; null: there is no way. */
function path(edges, waiter, blocker) {
  const ways = new Map([[waiter, []]]);
  for (const [client, way] of ways) { // (a Map goes on with what is added meanwhile)
    for (const edge of edges) {
      if (edge.waiter !== client || ways.has(edge.blocker)) continue;
      if (edge.blocker === blocker) return [...way, edge];
      ways.set(edge.blocker, [...way, edge]);
    }
  }
  return null;
}

/** Where each client stands: a column behind those it waits for, near them; a cycle in the top row. */
function placed(edges, cycle) {
  const blockers = new Map();
  const everybody = new Set(edges.flatMap(({ waiter, blocker }) => [waiter, blocker]));
  for (const { waiter, blocker } of edges) { // the first waits, each with both its ends
    const unknown = [blocker, waiter].filter((client) => !blockers.has(client));
    if (blockers.size + unknown.length > CLIENTS) continue;
    unknown.forEach((client) => blockers.set(client, []));
    blockers.get(waiter).push(blocker);
  }
  const depths = new Map();
  const depth = (client) => {
    if (!depths.has(client)) {
      depths.set(client, 0); // if two moments' edges make a cycle, it ends here
      depths.set(client, Math.max(-1, ...blockers.get(client).map(depth)) + 1);
    }
    return depths.get(client);
  };
  const clients = [...blockers.keys()].sort((a, b) => depth(a) - depth(b) || cycle.includes(b) - cycle.includes(a));
  const places = new Map();
  const taken = [];
  for (const client of clients) {
    const column = depth(client);
    const near = cycle.includes(client) ? [] : blockers.get(client).map((blocker) => places.get(blocker)?.y ?? 0);
    const y = Math.max(taken[column] ?? 0, near.length ? Math.min(...near) : 0);
    taken[column] = y + ROW;
    places.set(client, { x: column * COLUMN, y });
  }
  places.rest = everybody.size - clients.length;
  return places;
}
