// The map of the cluster: the nodes on a circle, their links, and the messages in flight.

const MAP_CENTER = { x: 170, y: 172 };
const MAP_RADIUS = 131;
const NODE_RADIUS = 37;
const PACKET_DISTANCE = 52; // From the center of the sender.
const PACKET_OFFSET = 8; // From the link, so that the two directions do not overlap.

function nodePosition(name) {
  const angle = (2 * Math.PI * recording.nodeNames.indexOf(name)) / recording.nodeNames.length;
  return { x: MAP_CENTER.x + MAP_RADIUS * Math.sin(angle), y: MAP_CENTER.y - MAP_RADIUS * Math.cos(angle) };
}

function createNode(frame, name) {
  const { text, tone } = nodeState(frame, name);
  const { x, y } = nodePosition(name);
  const lines = [name, ...text.split(", ")].map((line, index, all) =>
    svg("text", { x, y: y + 14 * (index - all.length / 2 + 0.3), class: index ? "" : "name" }, line),
  );
  const classes = `node ${toneClass(tone)} ${text === "down" ? "down" : ""}`;
  return svg("g", { class: classes }, svg("circle", { cx: x, cy: y, r: NODE_RADIUS }), ...lines);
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
    attachControl(toggle, control, `${control?.label} the link between ${first} and ${second}`),
  ];
}

// Return a marker that counts the messages in flight from one node to another.
function createPacket(source, target, inFlight) {
  const arrows = inFlight.filter(({ message }) => message.source === source && message.target === target);
  if (!arrows.length) return [];
  const [from, to] = [nodePosition(source), nodePosition(target)];
  const angle = Math.atan2(to.y - from.y, to.x - from.x);
  const dx = PACKET_DISTANCE * Math.cos(angle) - PACKET_OFFSET * Math.sin(angle);
  const dy = PACKET_DISTANCE * Math.sin(angle) + PACKET_OFFSET * Math.cos(angle);
  const packet = svg(
    "g",
    {
      class: `packet ${arrows.at(-1).sent === current ? "new" : ""}`,
      transform: `translate(${from.x + dx} ${from.y + dy})`,
      style: `--origin: ${-dx}px ${-dy}px`,
    },
    svg("path", { d: "M16 0L5 7.5A9 9 0 1 1 5-7.5z", transform: `rotate(${(angle * 180) / Math.PI})` }),
    svg("text", {}, arrows.length),
  );
  const [deliver] = findControls("message", source, target);
  return attachControl(packet, deliver, `Deliver ${describe(arrows[0].message)}`);
}

function drawMap(frame, inFlight) {
  const names = recording.nodeNames;
  const pairs = names.flatMap((first, index) => names.slice(index + 1).map((second) => [first, second]));
  const bottom = Math.max(...names.map((name) => nodePosition(name).y)) + NODE_RADIUS + 4;
  byId("map").setAttribute("viewBox", `0 0 ${2 * MAP_CENTER.x} ${bottom}`);
  byId("map").replaceChildren(
    ...pairs.flatMap((pair) => createLink(frame, ...pair)),
    ...names.flatMap((source) => names.flatMap((target) => createPacket(source, target, inFlight))),
    ...names.map((name) => createNode(frame, name)),
  );
}
