// Viewer for a recording (see recording.py). For the current frame, it draws a space-time diagram
// or a figure, a table of the nodes' state, a description of the event and its code. It then
// dispatches the event "frameshown". stories.js or the playground supplies the recording.

const EVENT_DELAY_MS = 1100; // How long playback shows an event.
const CAPTION_DELAY_MS = 5000; // How long playback shows a new caption.
// For each kind of figure, the function that returns its size, its description and its elements.
const FIGURES = { "wait-for": createWaitGraph, ring: createRing };

let recording;
let current = 0; // Index of the frame on screen.
let playbackTimer = null;

function drawTable(frame) {
  const previousRows = recording.frames[Math.max(current - 1, 0)].rows;
  const createBox = (box) =>
    html("span", { class: `box ${toneClass(box.tone)} ${box.solid ? "solid" : ""}` }, box.text);
  // In some columns, the outer element scrolls (see page.css).
  const createBoxes = (boxes) =>
    boxes.length ? [html("div", { class: "boxes" }, html("div", {}, ...boxes.map(createBox)))] : [];
  const createCell = (column, value = "", previous = "") =>
    html(
      "td",
      { class: deepEqual(value, previous) ? "" : "changed", "data-column": column },
      ...(typeof value === "string" ? [value] : createBoxes(value)),
    );
  const createRow = ([name, row]) =>
    html(
      "tr",
      { class: nodeState(frame, name).text === "down" ? "down" : "" },
      html("th", { scope: "row" }, name),
      ...recording.columns.map((column) => createCell(column, row[column], previousRows[name]?.[column])),
    );
  const headings = ["", ...recording.columns].map((text) => html("th", { scope: "col" }, text));
  const rows = [html("tr", {}, ...headings), ...Object.entries(frame.rows).map(createRow)];
  dispatchEvent(new CustomEvent("rowscreated", { detail: rows })); // The playground adds its buttons.
  patchChildren(byId("table"), rows);
}

function drawFigure(frame) {
  const create = FIGURES[frame.figure?.kind];
  byId("figure").toggleAttribute("hidden", !create);
  byId("message-legend").hidden = Boolean(create);
  if (!create) return;
  const { width, height, description, elements } = create(frame);
  populate(byId("figure"), { viewBox: `0 0 ${width} ${height}`, "aria-label": description }, []);
  byId("figure").replaceChildren(...elements);
}

// Describe the messages of some arrows. A message to several nodes takes only one line.
function describeArrows(arrows) {
  const groups = new Map();
  for (const { message } of arrows) {
    const key = describe({ ...message, target: "" });
    const earlier = groups.get(key);
    groups.set(key, earlier ? { ...message, target: `${earlier.target}, ${message.target}` } : message);
  }
  return [...groups.values()].map(describe);
}

function drawDescription(frame) {
  byId("caption").textContent = frame.caption;
  byId("event").textContent = frame.event.replace(" -> ", " → ");
  const lost = recording.arrows.filter((arrow) => arrow.lost && arrow.ended === current);
  const sent = recording.arrows.filter((arrow) => arrow.sent === current && arrow.ended !== current);
  byId("notes").replaceChildren(
    ...frame.notes.map((note) => html("li", {}, note)),
    ...describeArrows(sent).map((text) => html("li", { class: "muted" }, `sent: ${text}`)),
    ...describeArrows(lost).map((text) => html("li", { class: "lost" }, `lost: ${text}`)),
  );
  const hasPassed = current === recording.frames.length - 1 && !recording.failure;
  byId("verdict").textContent = hasPassed ? recording.verdict : "";
  const clock = frame.clock ? `${frame.clock} · ` : "";
  byId("position").textContent = `${clock}${current + 1} / ${recording.frames.length}`;
}

function showFrame(index) {
  current = Math.max(0, Math.min(index, recording.frames.length - 1));
  byId("slider").value = current;
  drawDescription(recording.frames[current]);
  drawTable(recording.frames[current]);
  drawFigure(recording.frames[current]);
  dispatchEvent(new Event("frameshown"));
  // These two take the space that the other parts leave, so they are drawn last.
  drawDiagram(recording, current);
  drawCode(recording.frames[current].code, recording.sources);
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

function showRecording(newRecording, frameIndex) {
  recording = newRecording;
  if (!recording.frames.length) {
    recording.frames.push({ caption: "", event: "No events were recorded.", notes: [], rows: {} });
  }
  recording.nodeNames = [...new Set(recording.frames.flatMap((frame) => Object.keys(frame.rows)))];
  document.title = recording.title;
  for (const field of ["title", "source", "legend"]) byId(field).textContent = recording[field];
  byId("slider").max = recording.frames.length - 1;
  byId("captions").replaceChildren(...captionFrames().map((value) => html("option", { value })));
  byId("skip").hidden = !captionFrames().length;
  byId("failure").textContent = recording.failure ? recording.verdict : "";
  seek(frameIndex);
}

const keyActions = {
  ArrowLeft: () => seek(current - 1),
  ArrowRight: () => seek(current + 1),
  PageUp: () => seek(captionFrames().findLast((index) => index < current) ?? current - 1),
  PageDown: () => seek(captionFrames().find((index) => index > current) ?? current + 1),
  Home: () => seek(0),
  End: () => seek(Infinity),
};

addEventListener("keydown", (event) => {
  const hasModifier = event.altKey || event.ctrlKey || event.metaKey;
  // The menus and the code need only the up and down arrows, which are not among these keys.
  const needsKeys = event.target.matches("input:not(#slider)");
  if (!recording || needsKeys || hasModifier || !keyActions[event.key]) return;
  event.preventDefault();
  keyActions[event.key]();
});
new ResizeObserver(() => recording && drawDiagram(recording, current)).observe(byId("diagram"));
byId("back").onclick = keyActions.ArrowLeft;
byId("next").onclick = keyActions.ArrowRight;
byId("skip").onclick = keyActions.PageDown;
byId("play").onclick = () => {
  if (!playbackTimer) showFrame((current + 1) % recording.frames.length);
  setPlaying(!playbackTimer);
};
byId("slider").oninput = () => seek(byId("slider").valueAsNumber);
