// Draws one frame of a recording (recording.py): a space-time diagram, the table, what was said.
// Whatever comes from the run enters the page as text.

const el = (id) => document.getElementById(id);
const runs = JSON.parse(el("data").textContent);
const TONES = 8, MARGIN = 76, AHEAD = 190, MIN_STEP = 34, MAX_STEP = 110;
const PLAY_MS = 1100, READ_MS = 5000;
let run, names, at = 0, timer = null;

function fill(node, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) node.setAttribute(name, value);
  node.append(...children);
  return node;
}
const html = (tag, attributes, ...children) => fill(document.createElement(tag), attributes, children);
const svg = (tag, attributes, ...children) =>
  fill(document.createElementNS(el("diagram").namespaceURI, tag), attributes, children);
const tone = (number) => `tone${number ? ((number - 1) % TONES) + 1 : 0}`;
const words = ({ source, target, kind, detail }) => `${source} → ${target} ${kind} ${detail}`;
const same = (one, other) => JSON.stringify(one) === JSON.stringify(other);

// A node's line is labelled by its first column.
function stateOf(frame, name) {
  const cell = frame.rows[name]?.[run.columns[0]] ?? "";
  return typeof cell === "string" ? { text: cell, tone: 0 } : cell[0];
}

function lane(name, first, x, y) {
  const drawn = [];
  for (let from = first, to; from <= at; from = to) {
    const state = stateOf(run.frames[from], name);
    for (to = from + 1; to <= at && same(stateOf(run.frames[to], name), state); ) to++;
    const end = to > at ? x(at) + 24 : x(to);
    const still = ["", "down", "paused"].includes(state.text) ? "down" : "";
    drawn.push(svg("line", { class: `lane ${tone(state.tone)} ${still}`, x1: x(from), x2: end, y1: y, y2: y }));
    if (to > at || end - x(from) > 7 * state.text.length) {
      drawn.push(svg("text", { x: x(from) + 3, y: y - 8 }, state.text));
    }
  }
  return drawn;
}

function arrow({ message, sent, ended, lost }, x, y, labelled) {
  const flying = ended === null || ended > at;
  const x1 = x(sent), y1 = y(message.source);
  const short = flying || lost ? 14 : 4;
  const y2 = y(message.target) - Math.sign(y(message.target) - y1) * short;
  const x2 = flying ? x(at) + 80 : x(ended) + (lost ? 18 : 0);
  const turn = (Math.atan2(y2 - y1, x2 - x1) * 180) / Math.PI;
  const fate = flying ? "flying" : lost ? "lost" : ended === at ? "now" : "";
  const tip = fate === "lost"
    ? svg("text", { x: x2 - 5, y: y2 + 4 }, "✕")
    : svg("path", { d: "M1 0L-9 4V-4z", transform: `translate(${x2} ${y2}) rotate(${turn})` });
  const group = svg("g", { class: `arrow ${fate}` }, svg("title", {}, words(message)), svg("line", { x1, y1, x2, y2 }), tip);
  const label = flying ? { x: x2 + 5, y: y2 + 4 } : { x: (x1 + x2) / 2, y: (y1 + y2) / 2, "text-anchor": "middle" };
  const free = labelled.every((other) => Math.abs(other.x - label.x) > 90 || Math.abs(other.y - label.y) > 14);
  if (free && (flying || fate === "now" || (!lost && names.length <= 3))) {
    labelled.push(label);
    group.append(svg("text", label, message.kind));
  }
  return group;
}

function drawDiagram() {
  const scale = parseFloat(getComputedStyle(document.documentElement).fontSize) / 16;
  const width = el("diagram").clientWidth / scale;
  const gap = Math.max(32, 200 / Math.max(names.length - 1, 1));
  const height = gap * (names.length - 1) + 46;
  const room = Math.max(width - MARGIN - AHEAD, MIN_STEP);
  const step = Math.min(MAX_STEP, Math.max(MIN_STEP, room / run.frames.length));
  const first = Math.max(0, at - Math.floor(room / step));
  const x = (frame) => MARGIN + (frame - first) * step;
  const y = (name) => 28 + names.indexOf(name) * gap;
  const labelled = [];
  const arrows = run.arrows
    .filter(({ sent, ended }) => sent <= at && (ended === null || ended >= first))
    .filter(({ message }) => names.includes(message.source) && names.includes(message.target))
    .sort((one, other) => (other.ended === at) - (one.ended === at)); // the present one is labelled first
  el("diagram").setAttribute("viewBox", `0 0 ${width} ${height}`);
  el("diagram").replaceChildren(
    svg("line", { class: "rule", x1: x(at), x2: x(at), y1: 0, y2: height }),
    ...names.map((name) => svg("line", { class: "rule", x1: 0, x2: width, y1: y(name), y2: y(name) })),
    ...names.flatMap((name) => lane(name, first, x, y(name))),
    ...arrows.map((each) => arrow(each, x, y, labelled)).reverse(),
    svg("rect", { class: "margin", width: MARGIN - 2, height }),
    ...names.map((name) => svg("text", { class: "name", x: 10, y: y(name) + 5 }, name)),
  );
}

function drawTable(frame) {
  const before = run.frames[Math.max(at - 1, 0)].rows;
  const box = (each) => html("span", { class: `box ${tone(each.tone)} ${each.firm ? "firm" : ""}` }, each.text);
  const cell = (now = "", was = "") =>
    html("td", { class: same(now, was) ? "" : "changed" }, ...(typeof now === "string" ? [now] : now.map(box)));
  el("table").replaceChildren(
    html("tr", {}, ...["node", ...run.columns].map((column) => html("th", { scope: "col" }, column))),
    ...Object.entries(frame.rows).map(([name, row]) =>
      html("tr", { class: stateOf(frame, name).text === "down" ? "down" : "" },
        html("th", { scope: "row" }, name),
        ...run.columns.map((column) => cell(row[column], before[name]?.[column])))),
  );
}

function drawWords(frame) {
  el("caption").textContent = frame.caption;
  el("event").textContent = frame.event.replace(" -> ", " → ");
  const lost = run.arrows.filter((each) => each.lost && each.ended === at);
  const sent = run.arrows.filter((each) => each.sent === at && each.ended !== at);
  el("notes").replaceChildren(
    ...frame.notes.map((note) => html("li", {}, note)),
    ...sent.map((each) => html("li", { class: "soft" }, `sent: ${words(each.message)}`)),
    ...lost.map((each) => html("li", { class: "lost" }, `lost: ${words(each.message)}`)),
  );
  el("verdict").textContent = at === run.frames.length - 1 ? run.verdict : "";
  el("verdict").className = run.failure ? "lost" : "";
  el("place").textContent = `${frame.clock ? frame.clock + " · " : ""}${at + 1} / ${run.frames.length}`;
}

function show(frame) {
  at = Math.max(0, Math.min(frame, run.frames.length - 1));
  el("slider").value = at;
  drawWords(run.frames[at]);
  drawTable(run.frames[at]);
  drawDiagram();
}

function play(on) {
  clearTimeout(timer);
  const wait = run.frames[at].event ? PLAY_MS : READ_MS;
  timer = on && at < run.frames.length - 1 ? setTimeout(() => { show(at + 1); play(true); }, wait) : null;
  el("play").textContent = timer ? "Pause" : "Play";
}

function go(frame) {
  show(frame);
  play(false);
}

const captions = () => run.frames.flatMap((frame, number) => (frame.event ? [] : [number]));

function choose(number) {
  run = runs[number];
  if (!run.frames.length) run.frames.push({ caption: "", event: "Nothing happened.", notes: [], rows: {} });
  names = [...new Set(run.frames.flatMap((frame) => Object.keys(frame.rows)))];
  document.title = run.title;
  for (const part of ["title", "source", "legend"]) el(part).textContent = run[part];
  el("slider").max = run.frames.length - 1;
  el("captions").replaceChildren(...captions().map((value) => html("option", { value })));
  el("skip").hidden = !captions().length;
  go(0);
}

const moves = {
  ArrowLeft: () => go(at - 1),
  ArrowRight: () => go(at + 1),
  PageUp: () => go(captions().findLast((number) => number < at) ?? at - 1),
  PageDown: () => go(captions().find((number) => number > at) ?? at + 1),
  Home: () => go(0),
  End: () => go(Infinity),
};
addEventListener("keydown", (event) => {
  if (event.target === el("runs") || event.altKey || event.ctrlKey || event.metaKey || !moves[event.key]) return;
  event.preventDefault();
  moves[event.key]();
});
addEventListener("resize", drawDiagram);
el("back").onclick = moves.ArrowLeft;
el("next").onclick = moves.ArrowRight;
el("skip").onclick = moves.PageDown;
el("play").onclick = () => {
  if (!timer) show((at + 1) % run.frames.length);
  play(!timer);
};
el("slider").oninput = () => go(el("slider").valueAsNumber);
el("runs").append(...runs.map((each) => html("option", {}, each.title)));
el("runs").hidden = runs.length < 2;
el("runs").onchange = () => {
  choose(el("runs").selectedIndex);
  el("slider").focus(); // the arrow keys step, rather than choose the next story
};
choose(0);
