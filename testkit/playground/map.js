// The map of the cluster: the nodes on a circle, their links, and the messages in flight. `timers`
// is Raft's figure with the election timers (see its show.py), or null for another protocol.

const MAP_CENTER = { x: 176, y: 180 };
const MAP_RADIUS = 136;
const NODE_RADIUS = 35;
const TIMER_RADIUS = 40;
const PACKET_DISTANCE = 54; // From the center of the sender at departure, and of the receiver at arrival.
const PACKET_OFFSET = 8; // From the link, so that the two directions do not overlap.

const nodePosition = (name) =>
  pointAround(MAP_CENTER, MAP_RADIUS, recording.nodeNames.indexOf(name) / recording.nodeNames.length);

// Return an arc that shrinks until the timer fires. A full circle is the longest possible timeout,
// so all arcs shrink at the same speed.
function createTimer({ x, y }, leftMs, longestMs) {
  const circle = { cx: x, cy: y, r: TIMER_RADIUS, pathLength: longestMs, transform: `rotate(-90 ${x} ${y})` };
  return svg("circle", { class: "timer", ...circle, "stroke-dasharray": `${leftMs} ${longestMs}` });
}

function createNode(frame, name, timers) {
  const { text, tone } = nodeState(frame, name);
  const { x, y } = nodePosition(name);
  const leftMs = timers?.left_ms[name];
  const hasTimer = leftMs !== undefined;
  const lines = [name, ...text.split(", "), ...(hasTimer ? [`${leftMs} ms`] : [])].map((line, index, all) =>
    svg("text", { x, y: y + 14 * (index - all.length / 2 + 0.45), class: index ? "" : "name" }, line),
  );
  return svg(
    "g",
    { class: `node ${toneClass(tone)} ${text === "down" ? "down" : ""}` },
    svg("circle", { class: "body", cx: x, cy: y, r: timers ? NODE_RADIUS : TIMER_RADIUS }),
    ...lines,
    ...(hasTimer ? [createTimer({ x, y }, leftMs, timers.longest_ms)] : []),
  );
}

// Make an element of the map act as the button of a control, if that control is available.
function attachControl(element, control, label) {
  if (!control) return element;
  element.onclick = () => activate(control);
  element.onkeydown = (event) => {
    if (!["Enter", " "].includes(event.key)) return;
    event.preventDefault();
    activate(control);
  };
  return populate(element, { role: "button", tabindex: 0, "aria-label": label }, [svg("title", {}, label)]);
}

// Return the line between two nodes, and the switch that cuts or heals it.
function createLink(frame, first, second) {
  const [from, to] = [nodePosition(first), nodePosition(second)];
  const state = frame.rows[first]["cannot reach"]?.split(" ").includes(second) ? "cut" : "";
  const [control] = findControls("link", first, second);
  const toggle = svg(
    "g",
    { class: `switch ${state}`, transform: `translate(${(from.x + to.x) / 2} ${(from.y + to.y) / 2})` },
    svg("circle", { class: "target", r: 17 }),
    svg("circle", { r: 9 }),
    svg("path", { d: state ? "M-4-4L4 4M-4 4L4-4" : "M-4 0L-1 3L4-3" }),
  );
  return [
    svg("line", { class: `link ${state}`, x1: from.x, y1: from.y, x2: to.x, y2: to.y }),
    attachControl(toggle, control, control?.name),
  ];
}

// Return a marker that counts the messages in flight from one node to another. With timers, it
// moves along the link as the oldest message does.
function createPacket(source, target, inFlight, timers) {
  const arrows = inFlight.filter(({ message }) => message.source === source && message.target === target);
  if (!arrows.length) return svg("g", {}); // The other markers keep their index, and thus their element.
  const [from, to] = [nodePosition(source), nodePosition(target)];
  const angle = Math.atan2(to.y - from.y, to.x - from.x);
  const ageMs = timers ? timers.now_ms - recording.frames[arrows[0].sent].figure.now_ms : 0;
  const progress = ageMs && Math.min(ageMs / timers.latency_ms, 1);
  const distance = PACKET_DISTANCE + progress * (Math.hypot(to.x - from.x, to.y - from.y) - 2 * PACKET_DISTANCE);
  const dx = distance * Math.cos(angle) - PACKET_OFFSET * Math.sin(angle);
  const dy = distance * Math.sin(angle) + PACKET_OFFSET * Math.cos(angle);
  const packet = svg(
    "g",
    {
      class: `packet ${arrows.at(-1).sent === current && !progress ? "new" : ""}`,
      transform: `translate(${from.x + dx} ${from.y + dy})`,
      style: `--origin: ${-dx}px ${-dy}px`,
    },
    svg("path", { d: "M16 0L5 7.5A9 9 0 1 1 5-7.5z", transform: `rotate(${(angle * 180) / Math.PI})` }),
    svg("text", {}, arrows.length),
  );
  const [deliver] = findControls("message", source, target);
  return attachControl(packet, deliver, `Deliver ${describe(arrows[0].message)}`);
}

function drawMap(frame, inFlight, timers) {
  const names = recording.nodeNames;
  const pairs = names.flatMap((first, index) => names.slice(index + 1).map((second) => [first, second]));
  const bottom = Math.max(...names.map((name) => nodePosition(name).y)) + TIMER_RADIUS + 4;
  byId("map").setAttribute("viewBox", `0 0 ${2 * MAP_CENTER.x} ${bottom}`);
  patchChildren(byId("map"), [
    ...pairs.flatMap((pair) => createLink(frame, ...pair)),
    ...names.flatMap((source) => names.flatMap((target) => createPacket(source, target, inFlight, timers))),
    ...names.map((name) => createNode(frame, name, timers)),
  ]);
}
