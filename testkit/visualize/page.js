// Viewer for a recording (see recording.py). For the current frame, it draws a space-time diagram,
// a table of the nodes' state and a description of the event.
// Recorded data is always inserted as text, never as HTML.

const byId = (id) => document.getElementById(id);
const recordings = JSON.parse(byId("data").textContent);

const TONE_COUNT = 8; // Number of .toneN colors in the style sheet, not counting the neutral .tone0.
const LEFT_MARGIN_PX = 76; // Space for the node names.
const RIGHT_MARGIN_PX = 190; // Space for the messages that are in flight.
const MIN_STEP_PX = 34;
const MAX_STEP_PX = 110;
const EVENT_DELAY_MS = 1100; // How long playback shows an event.
const CAPTION_DELAY_MS = 5000; // How long playback shows a new caption.

let recording;
let nodeNames;
let current = 0; // Index of the frame on screen.
let playbackTimer = null;

function populate(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children);
  return element;
}

const html = (tag, attributes, ...children) =>
  populate(document.createElement(tag), attributes, children);
const svg = (tag, attributes, ...children) =>
  populate(document.createElementNS(byId("diagram").namespaceURI, tag), attributes, children);
const toneClass = (tone) => `tone${tone ? ((tone - 1) % TONE_COUNT) + 1 : 0}`;
const describe = ({ source, target, kind, detail }) => `${source} → ${target} ${kind} ${detail}`;
const deepEqual = (a, b) => JSON.stringify(a) === JSON.stringify(b);

// Return the first column of a node's row, which labels the node's lane in the diagram.
function nodeState(frame, name) {
  const cell = frame.rows[name]?.[recording.columns[0]] ?? "";
  return typeof cell === "string" ? { text: cell, tone: 0 } : cell[0];
}

// Return the SVG elements of a node's lane: one segment for each period with the same state.
function createLane(name, firstFrame, x, y) {
  const elements = [];
  for (let from = firstFrame, to; from <= current; from = to) {
    const state = nodeState(recording.frames[from], name);
    to = from + 1;
    while (to <= current && deepEqual(nodeState(recording.frames[to], name), state)) to++;
    const end = to > current ? x(current) + 24 : x(to);
    const downClass = ["", "down", "paused"].includes(state.text) ? "down" : "";
    const classes = `lane ${toneClass(state.tone)} ${downClass}`;
    elements.push(svg("line", { class: classes, x1: x(from), x2: end, y1: y, y2: y }));
    // Label the latest segment, and every earlier one that is wide enough for its text.
    if (to > current || end - x(from) > 7 * state.text.length) {
      elements.push(svg("text", { x: x(from) + 3, y: y - 8 }, state.text));
    }
  }
  return elements;
}

// Return the arrow for one message. `labels` collects the positions of the labels placed so far,
// so that a label that would overlap an earlier one can be omitted.
function createArrow({ message, sent, ended, lost }, x, y, labels) {
  const inFlight = ended === null || ended > current;
  const x1 = x(sent);
  const y1 = y(message.source);
  const tipGap = inFlight || lost ? 14 : 4;
  const x2 = inFlight ? x(current) + 80 : x(ended) + (lost ? 18 : 0);
  const y2 = y(message.target) - Math.sign(y(message.target) - y1) * tipGap;
  const angle = (Math.atan2(y2 - y1, x2 - x1) * 180) / Math.PI;
  const status = inFlight ? "in-flight" : lost ? "lost" : ended === current ? "current" : "";
  const tip = status === "lost"
    ? svg("text", { x: x2 - 5, y: y2 + 4 }, "✕")
    : svg("path", { d: "M1 0L-9 4V-4z", transform: `translate(${x2} ${y2}) rotate(${angle})` });
  const group = svg(
    "g",
    { class: `arrow ${status}` },
    svg("title", {}, describe(message)),
    svg("line", { x1, y1, x2, y2 }),
    tip,
  );
  const label = inFlight
    ? { x: x2 + 5, y: y2 + 4 }
    : { x: (x1 + x2) / 2, y: (y1 + y2) / 2, "text-anchor": "middle" };
  const hasSpace = labels.every(
    (other) => Math.abs(other.x - label.x) > 90 || Math.abs(other.y - label.y) > 14,
  );
  if (hasSpace && (inFlight || status === "current" || (!lost && nodeNames.length <= 3))) {
    labels.push(label);
    group.append(svg("text", label, message.kind));
  }
  return group;
}

function drawDiagram() {
  const scale = parseFloat(getComputedStyle(document.documentElement).fontSize) / 16;
  const width = byId("diagram").clientWidth / scale;
  const laneGap = Math.max(32, 200 / Math.max(nodeNames.length - 1, 1));
  const height = laneGap * (nodeNames.length - 1) + 46;
  const plotWidth = Math.max(width - LEFT_MARGIN_PX - RIGHT_MARGIN_PX, MIN_STEP_PX);
  const step = Math.min(MAX_STEP_PX, Math.max(MIN_STEP_PX, plotWidth / recording.frames.length));
  const firstFrame = Math.max(0, current - Math.floor(plotWidth / step));
  const x = (frame) => LEFT_MARGIN_PX + (frame - firstFrame) * step;
  const y = (name) => 28 + nodeNames.indexOf(name) * laneGap;
  const labels = [];
  const arrows = recording.arrows
    .filter(({ sent, ended }) => sent <= current && (ended === null || ended >= firstFrame))
    .filter(({ message }) => nodeNames.includes(message.source) && nodeNames.includes(message.target))
    // Sort the current message first, so that its label takes priority.
    .sort((a, b) => (b.ended === current) - (a.ended === current));
  byId("diagram").setAttribute("viewBox", `0 0 ${width} ${height}`);
  byId("diagram").replaceChildren(
    svg("line", { class: "rule", x1: x(current), x2: x(current), y1: 0, y2: height }),
    ...nodeNames.map((name) => svg("line", { class: "rule", x1: 0, x2: width, y1: y(name), y2: y(name) })),
    ...nodeNames.flatMap((name) => createLane(name, firstFrame, x, y(name))),
    ...arrows.map((arrow) => createArrow(arrow, x, y, labels)).reverse(),
    svg("rect", { class: "margin", width: LEFT_MARGIN_PX - 2, height }),
    ...nodeNames.map((name) => svg("text", { class: "name", x: 10, y: y(name) + 5 }, name)),
  );
}

function drawTable(frame) {
  const previousRows = recording.frames[Math.max(current - 1, 0)].rows;
  const createBox = (box) =>
    html("span", { class: `box ${toneClass(box.tone)} ${box.solid ? "solid" : ""}` }, box.text);
  const createCell = (value = "", previous = "") =>
    html(
      "td",
      { class: deepEqual(value, previous) ? "" : "changed" },
      ...(typeof value === "string" ? [value] : value.map(createBox)),
    );
  const createRow = ([name, row]) =>
    html(
      "tr",
      { class: nodeState(frame, name).text === "down" ? "down" : "" },
      html("th", { scope: "row" }, name),
      ...recording.columns.map((column) => createCell(row[column], previousRows[name]?.[column])),
    );
  const headings = ["node", ...recording.columns].map((text) => html("th", { scope: "col" }, text));
  byId("table").replaceChildren(
    html("tr", {}, ...headings),
    ...Object.entries(frame.rows).map(createRow),
  );
}

function drawDescription(frame) {
  byId("caption").textContent = frame.caption;
  byId("event").textContent = frame.event.replace(" -> ", " → ");
  const lost = recording.arrows.filter((arrow) => arrow.lost && arrow.ended === current);
  const sent = recording.arrows.filter((arrow) => arrow.sent === current && arrow.ended !== current);
  byId("notes").replaceChildren(
    ...frame.notes.map((note) => html("li", {}, note)),
    ...sent.map((arrow) => html("li", { class: "muted" }, `sent: ${describe(arrow.message)}`)),
    ...lost.map((arrow) => html("li", { class: "lost" }, `lost: ${describe(arrow.message)}`)),
  );
  byId("verdict").textContent = current === recording.frames.length - 1 ? recording.verdict : "";
  byId("verdict").className = recording.failure ? "failed" : "";
  const clock = frame.clock ? `${frame.clock} · ` : "";
  byId("position").textContent = `${clock}${current + 1} / ${recording.frames.length}`;
}

function showFrame(index) {
  current = Math.max(0, Math.min(index, recording.frames.length - 1));
  byId("slider").value = current;
  drawDescription(recording.frames[current]);
  drawTable(recording.frames[current]);
  drawDiagram();
}

function setPlaying(playing) {
  clearTimeout(playbackTimer);
  playbackTimer = null;
  if (playing && current < recording.frames.length - 1) {
    const delay = recording.frames[current].event ? EVENT_DELAY_MS : CAPTION_DELAY_MS;
    playbackTimer = setTimeout(() => {
      showFrame(current + 1);
      setPlaying(true);
    }, delay);
  }
  byId("play").textContent = playbackTimer ? "Pause" : "Play";
}

// Jump to a frame and pause playback.
function seek(index) {
  showFrame(index);
  setPlaying(false);
}

// Return the indexes of the frames that introduce a caption. Such frames have no event.
const captionFrames = () => recording.frames.flatMap((frame, index) => (frame.event ? [] : [index]));

function selectRecording(index) {
  recording = recordings[index];
  if (!recording.frames.length) {
    recording.frames.push({ caption: "", event: "No events were recorded.", notes: [], rows: {} });
  }
  nodeNames = [...new Set(recording.frames.flatMap((frame) => Object.keys(frame.rows)))];
  document.title = recording.title;
  for (const field of ["title", "source", "legend"]) byId(field).textContent = recording[field];
  byId("slider").max = recording.frames.length - 1;
  byId("captions").replaceChildren(...captionFrames().map((value) => html("option", { value })));
  byId("skip").hidden = !captionFrames().length;
  seek(0);
}

const keyActions = {
  ArrowLeft: () => seek(current - 1),
  ArrowRight: () => seek(current + 1),
  PageUp: () => seek(captionFrames().findLast((index) => index < current) ?? current - 1),
  PageDown: () => seek(captionFrames().find((index) => index > current) ?? current + 1),
  Home: () => seek(0),
  End: () => seek(Infinity),
};

const menu = byId("recordings");
addEventListener("keydown", (event) => {
  const hasModifier = event.altKey || event.ctrlKey || event.metaKey;
  if (event.target === menu || hasModifier || !keyActions[event.key]) return;
  event.preventDefault();
  keyActions[event.key]();
});
addEventListener("resize", drawDiagram);
byId("back").onclick = keyActions.ArrowLeft;
byId("next").onclick = keyActions.ArrowRight;
byId("skip").onclick = keyActions.PageDown;
byId("play").onclick = () => {
  if (!playbackTimer) showFrame((current + 1) % recording.frames.length);
  setPlaying(!playbackTimer);
};
byId("slider").oninput = () => seek(byId("slider").valueAsNumber);
menu.append(...recordings.map(({ title }) => html("option", {}, title)));
menu.hidden = recordings.length < 2;
menu.onchange = () => {
  selectRecording(menu.selectedIndex);
  // Move the focus off the menu, so that the arrow keys change the frame and not the story.
  byId("slider").focus();
};
selectRecording(0);
