// The space-time diagram: one lane for each node, and one arrow for each message.

const RIGHT_MARGIN_PX = 170; // Space for the messages that are in flight.
const MIN_STEP_PX = 34;
const MAX_STEP_PX = 110;
const MIN_LANE_GAP_PX = 36; // Enough for a label between two lanes.
const MAX_LANE_GAP_PX = 120;
const VERTICAL_MARGIN_PX = 16;
const LANE_HEIGHT_PX = 16;
const LABEL_HEIGHT_PX = 17;
const LABEL_FONT_PX = 12;
const NAME_FONT_PX = 14;

const ruler = document.createElement("canvas").getContext("2d");
const fontFamily = getComputedStyle(document.body).fontFamily;

// Return the width of a text in bold type, which is the widest type in the diagram.
function textWidth(text, sizePx = LABEL_FONT_PX) {
  ruler.font = `600 ${sizePx}px ${fontFamily}`;
  return ruler.measureText(text).width;
}

const clamp = (value, low, high) => Math.max(low, Math.min(value, high));

// A rectangle is an object with its center (x, y), its width and its height.
const overlaps = (a, b) =>
  Math.abs(a.x - b.x) < (a.width + b.width) / 2 && Math.abs(a.y - b.y) < (a.height + b.height) / 2;
const createRectangle = ({ x, y, width, height }, attributes = {}) =>
  svg("rect", { x: x - width / 2, y: y - height / 2, width, height, rx: 3, ...attributes });
const createLabel = (text, area, classes) =>
  svg("g", { class: `label ${classes}` }, createRectangle(area), svg("text", { x: area.x, y: area.y }, text));

// Return a node's lane as segments: one for each period with the same state.
function laneSegments(frames, name, { firstFrame, current, x, y, width }) {
  const segments = [];
  for (let from = firstFrame, to; from <= current; from = to) {
    const state = nodeState(frames[from], name);
    to = from + 1;
    while (to <= current && deepEqual(nodeState(frames[to], name), state)) to++;
    const length = (to > current ? width - 6 : x(to)) - x(from);
    const isDown = ["", "down", "paused"].includes(state.text);
    segments.push({
      text: state.text,
      classes: `state ${toneClass(state.tone)} ${isDown ? "down" : ""}`,
      area: { x: x(from) + length / 2, y: y(name), width: length, height: LANE_HEIGHT_PX },
    });
  }
  return segments;
}

// Return the label inside a segment, unless the segment is too short for its text.
function labelSegment({ text, classes, area }) {
  const width = textWidth(text) + 4;
  if (width + 4 > area.width) return [];
  const x = area.x - area.width / 2 + width / 2 + 2;
  return createLabel(text, { x, y: area.y, width, height: area.height - 2 }, classes);
}

function layOutArrow({ message, sent, ended, lost }, { current, x, y }) {
  const inFlight = ended === null || ended > current;
  const direction = Math.sign(y(message.target) - y(message.source));
  const tipGap = inFlight || lost ? 11 : 1;
  return {
    message,
    status: inFlight ? "in-flight" : lost ? "lost" : ended === current ? "current" : "past",
    x1: x(sent),
    y1: y(message.source) + (direction * LANE_HEIGHT_PX) / 2,
    x2: inFlight ? x(current) + 44 : x(ended) + (lost ? 18 : 0),
    y2: y(message.target) - direction * (LANE_HEIGHT_PX / 2 + tipGap),
  };
}

function createArrow({ message, status, x1, y1, x2, y2 }) {
  const angle = (Math.atan2(y2 - y1, x2 - x1) * 180) / Math.PI;
  const tip = status === "lost"
    ? svg("path", { d: "M-4-4L4 4M-4 4L4-4", transform: `translate(${x2} ${y2})` })
    : svg("path", { d: "M0 0L-8 3.5V-3.5z", transform: `translate(${x2} ${y2}) rotate(${angle})` });
  const line = svg("line", { x1, y1, x2, y2 });
  return svg("g", { class: `arrow ${status}` }, svg("title", {}, describe(message)), line, tip);
}

// Return whether an arrow passes through a rectangle, or close to it.
function crosses({ x1, y1, x2, y2 }, area) {
  const xAt = (y) => x1 + (x2 - x1) * clamp((y - y1) / (y2 - y1), 0, 1);
  const [from, to] = [xAt(area.y - area.height / 2), xAt(area.y + area.height / 2)];
  const part = { x: (from + to) / 2, y: (y1 + y2) / 2, width: Math.abs(to - from) + 4, height: Math.abs(y2 - y1) };
  return overlaps(part, area);
}

// Return an arrow's label in the free place that covers the fewest other arrows, and add that place
// to `occupied`. Only the current message may cover any. An arrow without a label has its tooltip.
function labelArrow(line, lines, occupied, layout) {
  const { message, status, x1, y1, x2, y2 } = line;
  const width = textWidth(message.kind) + 4;
  const beside = width / 2 + 8;
  const places = status === "in-flight" ? [{ x: x2 + beside, y: y2 }] : [];
  const shares = [0.5, 0.35, 0.65, 0.25, 0.75, 0.15, 0.85, 0.1, 0.9];
  // If the lanes are close together, only the middle of a gap has room for a label.
  shares.push(...layout.gapCenters.map((y) => (y - y1) / (y2 - y1)).filter((share) => share > 0 && share < 1));
  for (const offset of { current: [-beside, beside, 0], past: [0, -beside, beside] }[status] ?? []) {
    for (const share of shares) {
      const x = x1 + (x2 - x1) * share + offset;
      if (Math.min(x, x - offset) < layout.left && status === "past") continue;
      places.push({ x: clamp(x, layout.left + width / 2, layout.width - width / 2), y: y1 + (y2 - y1) * share });
    }
  }
  const [best] = places
    .map((place) => ({ ...place, width, height: LABEL_HEIGHT_PX }))
    .filter((area) => area.x <= layout.width - width / 2 && !occupied.some((other) => overlaps(area, other)))
    .map((area) => ({ area, covered: lines.filter((other) => other !== line && crosses(other, area)).length }))
    .sort((a, b) => a.covered - b.covered);
  if (!best || (best.covered && status !== "current")) return [];
  occupied.push(best.area);
  return createLabel(message.kind, best.area, `arrow ${status}`);
}

function drawDiagram({ frames, arrows, nodeNames }, current) {
  const diagram = byId("diagram");
  if (!diagram.clientWidth) return;
  // The page's layout sets the size. If the lanes do not fit into it, the whole drawing shrinks.
  const gapCount = Math.max(nodeNames.length - 1, 1);
  const fontScale = parseFloat(getComputedStyle(document.documentElement).fontSize) / 16;
  const scale = Math.min(fontScale, diagram.clientHeight / (gapCount * MIN_LANE_GAP_PX + 2 * VERTICAL_MARGIN_PX));
  const [width, height] = [diagram.clientWidth / scale, diagram.clientHeight / scale];
  const laneGap = Math.min(MAX_LANE_GAP_PX, (height - 2 * VERTICAL_MARGIN_PX) / gapCount);
  const left = 20 + Math.max(0, ...nodeNames.map((name) => textWidth(name, NAME_FONT_PX)));
  const plotWidth = Math.max(width - left - RIGHT_MARGIN_PX, MIN_STEP_PX);
  const step = Math.min(MAX_STEP_PX, Math.max(MIN_STEP_PX, plotWidth / frames.length));
  const firstFrame = Math.max(0, current - Math.floor(plotWidth / step));
  const x = (frame) => left + (frame - firstFrame) * step;
  const y = (name) => height / 2 + (nodeNames.indexOf(name) - gapCount / 2) * laneGap;
  const gapCenters = nodeNames.slice(1).map((name) => y(name) - laneGap / 2);
  const layout = { firstFrame, current, x, y, left, width, gapCenters };

  const segments = nodeNames.flatMap((name) => laneSegments(frames, name, layout));
  const lines = arrows
    .filter(({ sent, ended }) => sent <= current && (ended === null || ended >= firstFrame))
    .filter(({ message }) => nodeNames.includes(message.source) && nodeNames.includes(message.target))
    .map((arrow) => layOutArrow(arrow, layout));
  const occupied = segments.map(({ area }) => area);
  // Earlier labels take priority. With many nodes, labels of past messages would hide the arrows.
  const labels = ["current", "in-flight", ...(nodeNames.length <= 3 ? ["past"] : [])]
    .flatMap((status) => lines.filter((line) => line.status === status))
    .flatMap((line) => labelArrow(line, lines, occupied, layout));

  diagram.setAttribute("viewBox", `0 0 ${width} ${height}`);
  diagram.replaceChildren(
    svg("line", { class: "rule", x1: x(current), x2: x(current), y1: 0, y2: height }),
    ...segments.map(({ area, classes }) => createRectangle(area, { class: `lane ${classes}` })),
    ...lines.map(createArrow),
    ...segments.flatMap(labelSegment),
    ...labels,
    svg("rect", { class: "margin", x: -4, width: left, height }),
    ...nodeNames.map((name) => svg("text", { class: "name", x: 10, y: y(name) }, name)),
  );
}
