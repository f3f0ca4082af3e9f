// The wait-for graph, and below it the holders and the queue of each lock (see show_deadlock.py).

const GRAPH_WIDTH = 450;
const GRAPH_CENTER = { x: GRAPH_WIDTH / 2, y: 200 };
const GRAPH_RADIUS = 150;
const CLIENT_RADIUS = 36;
const EDGE_BEND = 46; // The offset of a curve's control point, which separates opposite edges.
const LOCK_LIST = { top: 372, rowHeight: 28, holdersX: 80, queueX: 264, tagWidth: 55 };

function moveToward(from, to, distance) {
  const share = distance / Math.hypot(to.x - from.x, to.y - from.y);
  return { x: from.x + share * (to.x - from.x), y: from.y + share * (to.y - from.y) };
}

function createEdge(from, to, text, classes) {
  const angle = Math.atan2(to.y - from.y, to.x - from.x);
  const control = {
    x: (from.x + to.x) / 2 + EDGE_BEND * Math.sin(angle),
    y: (from.y + to.y) / 2 - EDGE_BEND * Math.cos(angle),
  };
  const start = moveToward(from, control, CLIENT_RADIUS + 3);
  const end = moveToward(to, control, CLIENT_RADIUS + 15);
  const tipAngle = (Math.atan2(to.y - control.y, to.x - control.x) * 180) / Math.PI;
  // The label is before the middle of the curve, so that it clears that of an opposite edge.
  const [x, y] = ["x", "y"].map((axis) => 0.36 * start[axis] + 0.48 * control[axis] + 0.16 * end[axis]);
  return svg(
    "g",
    { class: `edge ${classes}` },
    svg("path", { class: "line", d: `M${start.x} ${start.y}Q${control.x} ${control.y} ${end.x} ${end.y}` }),
    svg("path", { class: "tip", d: "M13 0L-1 7V-7z", transform: `translate(${end.x} ${end.y}) rotate(${tipAngle})` }),
    createLabel(text, { x, y, width: textWidth(text, NAME_FONT_PX) + 10, height: 22 }, ""),
  );
}

function createClient(name, { text, tone, solid }, { x, y }) {
  return svg(
    "g",
    { class: `client ${toneClass(tone)} ${solid ? "" : "dashed"}` },
    svg("circle", { cx: x, cy: y, r: CLIENT_RADIUS }),
    svg("text", { class: "name strong", x, y: y - 7 }, name),
    svg("text", { class: "state", x, y: y + 11 }, text),
  );
}

function createLockList({ locks, tones, cycle }) {
  const { top, rowHeight, holdersX, queueX, tagWidth } = LOCK_LIST;
  const createTags = (requests, left, y, isQueue) =>
    requests.map(({ client_id, lock_type }, index) => {
      const area = { x: left + (tagWidth + 4) * index + tagWidth / 2, y, width: tagWidth, height: 22 };
      const state = isQueue ? `dashed ${client_id === cycle[0] ? "rejected" : ""}` : "";
      return createLabel(`${client_id} ${lock_type === "shared" ? "S" : "X"}`, area, `tag ${toneClass(tones[lock_type])} ${state}`);
    });
  return [
    svg("line", { class: "rule", x1: 12, x2: GRAPH_WIDTH - 12, y1: top - 16, y2: top - 16 }),
    svg("text", { class: "key start", x: holdersX, y: top }, "holders"),
    svg("text", { class: "key start", x: queueX, y: top }, "queue"),
    ...locks.flatMap(({ lock_name, holders, waiters }, index) => {
      const y = top + rowHeight * (index + 0.9);
      const name = svg("text", { class: "strong start", x: 12, y }, lock_name);
      return [name, ...createTags(holders, holdersX, y, false), ...createTags(waiters, queueX, y, true)];
    }),
    svg("text", { class: "key", x: GRAPH_CENTER.x, y: top + rowHeight * (locks.length + 0.9) }, "S is shared, and X is exclusive."),
  ];
}

function createWaitGraph(frame) {
  const { edges, cycle, locks } = frame.figure;
  const names = Object.keys(frame.rows);
  const place = (name) => pointAround(GRAPH_CENTER, GRAPH_RADIUS, names.indexOf(name) / names.length);
  const arrows = edges.map(({ waiter, blocker, lock_name }) => {
    const isInCycle = cycle.some((name, index) => name === waiter && cycle[(index + 1) % cycle.length] === blocker);
    const isRejected = waiter === cycle[0];
    const classes = `${isInCycle ? "cycle" : ""} ${isRejected ? "rejected" : ""}`;
    return createEdge(place(waiter), place(blocker), isRejected ? `✕ ${lock_name}` : lock_name, classes);
  });
  const summary = cycle.length
    ? `${[...cycle, cycle[0]].join(" → ")}: ${cycle[0]}'s request is rejected`
    : edges.length ? "No cycle, so no deadlock" : "No client is waiting";
  const waits = edges.map(({ waiter, blocker, lock_name }) => `${waiter} waits for ${blocker} at ${lock_name}`);
  return {
    width: GRAPH_WIDTH,
    height: LOCK_LIST.top + LOCK_LIST.rowHeight * (locks.length + 1.5),
    description: ["Wait-for graph", ...waits, summary].join(". "),
    elements: [
      svg("text", { class: "strong start", x: 12, y: 20 }, "Wait-for graph"),
      ...arrows,
      ...names.map((name) => createClient(name, nodeState(frame, name), place(name))),
      svg("text", { class: `summary ${cycle.length ? "cycle" : ""}`, x: GRAPH_CENTER.x, y: LOCK_LIST.top - 34 }, summary),
      ...createLockList(frame.figure),
    ],
  };
}
