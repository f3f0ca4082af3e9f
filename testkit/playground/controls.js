// The playground's buttons. The page keeps the clicked steps and the server's update for each of them
// (see session.py). The viewer shows the updates as one recording.

const MAX_LISTED_MESSAGES = 50;
const MAX_EARLIER_NOTES = 8;
const REPLAY_DELAY_MS = 400;

const runs = {}; // For each service, its `steps` and its `updates`. The first update is the setup.
let service;
let tasks = Promise.resolve();
let taskCount = 0;
let replayTimer;

const latestUpdate = () => runs[service].updates.at(-1);
const showsLatestFrame = () => current === recording.frames.length - 1;
const findControls = (group, ...nodes) =>
  latestUpdate().controls.filter(
    (control) => showsLatestFrame() && control.group === group && deepEqual(control.nodes, nodes),
  );

function showStatus(text, isError = false) {
  byId("status").textContent = text;
  byId("status").classList.toggle("error", isError);
}

// Run a task after all earlier ones, so that quick clicks are neither lost nor reordered.
function enqueue(task) {
  const count = (change) => document.querySelector("main").setAttribute("aria-busy", (taskCount += change) > 0);
  count(1);
  tasks = tasks
    .then(task)
    .catch((error) => showStatus(error.message, true))
    .finally(() => count(-1));
}

async function fetchUpdate(name, steps) {
  const response = await fetch(`play/${name}`, { method: "POST", body: JSON.stringify(steps) }).catch(() => {
    throw new Error("The playground's server does not respond. Start it again, and repeat the click.");
  });
  if (!response.ok) throw new Error(await response.text());
  return response.json();
}

async function appendStep(step) {
  clearTimeout(replayTimer);
  const { steps, updates } = runs[service];
  updates.push(await fetchUpdate(service, [...steps, step]));
  steps.push(step);
}

function keepSteps(count) {
  runs[service].steps.length = count;
  runs[service].updates.length = count + 1;
  showRun();
  // A cluster cannot run backward, so let the server replay the steps before the next click.
  clearTimeout(replayTimer);
  replayTimer = setTimeout(() => {
    fetchUpdate(service, runs[service].steps).catch((error) => showStatus(error.message, true));
  }, REPLAY_DELAY_MS);
}

// Play the step of a control. An earlier click may still be pending, so the control is looked up
// again. Without `nodes`, the first control with the label is used.
function activate({ label, nodes }) {
  enqueue(async () => {
    const control = latestUpdate().controls.find(
      (other) => other.label === label && (!nodes || deepEqual(other.nodes, nodes)),
    );
    if (!control) return;
    await appendStep(control.step);
    showRun();
  });
}

function showRun() {
  const { steps, updates } = runs[service];
  const { legend, failure, in_flight } = latestUpdate();
  const frames = updates.flatMap((update) => update.frames);
  const focusedLabel = document.activeElement.getAttribute("aria-label");
  sessionStorage.setItem(service, JSON.stringify(steps));
  showRecording(
    {
      title: `Playground: ${pageData[service].title}`,
      legend,
      failure,
      verdict: failure && `FAILED ${failure}`,
      frames,
      columns: [...new Set(frames.flatMap((frame) => Object.values(frame.rows).flatMap(Object.keys)))],
      arrows: [...updates.flatMap((update) => update.ended_arrows), ...in_flight],
      sources: Object.assign({}, ...updates.map((update) => update.sources)),
    },
    Infinity,
  );
  // The buttons have been replaced, so return the keyboard focus to the one that was pressed.
  if (focusedLabel) document.querySelector(`[aria-label="${CSS.escape(focusedLabel)}"]`)?.focus({ preventScroll: true });
  for (const id of ["undo", "reset", "save"]) byId(id).disabled = !steps.length;
  for (const link of byId("protocols").children) link.setAttribute("aria-current", link.hash === `#${service}`);
}

function createButton(control, text = control.label) {
  const label = control.nodes?.length ? `${text}: ${control.nodes.join(" to ")}` : text;
  const button = html("button", { "aria-label": label }, text);
  button.disabled = !showsLatestFrame() || !latestUpdate().controls.some((other) => other.label === control.label);
  button.onclick = () => activate(control);
  return button;
}

function drawButtons() {
  const timeControls = runs[service].updates[0].controls.filter(({ group }) => group === "cluster");
  byId("cluster-controls").replaceChildren(
    populate(createButton({ label: "Deliver" }, "Deliver next"), { class: "primary" }, []),
    createButton({ label: "Drop" }, "Drop next"),
    createButton({ label: "Deliver all" }),
    ...timeControls.map((control) => createButton(control)),
  );
  const [headings, ...rows] = byId("table").rows;
  headings.append(html("td", {}));
  for (const row of rows) {
    const controls = latestUpdate().controls.filter(({ nodes }) => deepEqual(nodes, [row.cells[0].textContent]));
    row.append(html("td", { class: "actions" }, ...controls.map((control) => createButton(control))));
  }
}

// List the messages, oldest first. Only the oldest one on each link has buttons.
function drawMessages(inFlight) {
  const seenLinks = new Set();
  const items = inFlight.slice(0, MAX_LISTED_MESSAGES).map(({ message: { source, target, kind, detail } }) => {
    const link = `${source} → ${target}`;
    const controls = seenLinks.has(link) ? [] : findControls("message", source, target);
    seenLinks.add(link);
    const text = html("div", { title: detail }, html("b", {}, kind), html("small", { class: "muted" }, link));
    return html("li", {}, text, ...controls.map((control) => createButton(control)));
  });
  byId("message-count").textContent = `Messages in flight: ${inFlight.length}`;
  byId("messages").replaceChildren(...items);
}

// One click can cause many events. Add the notes of the earlier ones, such as a client's response.
function drawEarlierNotes() {
  const notes = latestUpdate().frames.slice(0, -1).flatMap((frame) => frame.notes);
  const items = notes.slice(-MAX_EARLIER_NOTES).reverse().map((note) => html("li", {}, `earlier: ${note}`));
  byId("notes").append(...items);
}

function describeStatus() {
  const { frames, controls, failure } = latestUpdate();
  if (!showsLatestFrame()) return "This is an earlier event. Move the slider to its end to continue.";
  if (failure) return "This step has failed. Save the story, or go back.";
  if (!controls.length) return "This run has reached its maximum length. Save the story, go back or start over.";
  if (!frames.length) return "Time has passed, but no timer had an effect. Repeat it, or try a fault.";
  return pageData[service].hint;
}

function saveStory() {
  const { steps: setup, ...fields } = pageData[service].story;
  const steps = [...setup, ...runs[service].steps].map((step) => `  ${JSON.stringify(step)}`);
  // One step on each line makes it easy to add captions.
  const text = `${JSON.stringify(fields).slice(0, -1)},\n "steps": [\n${steps.join(",\n")}\n]}\n`;
  const name = `${service}-${new Date().toTimeString().slice(0, 8).replaceAll(":", "")}.json`;
  html("a", { href: `data:application/json,${encodeURIComponent(text)}`, download: name }).click();
  showStatus(`Move the downloaded file into the project, and replay it with: make story ${name}`);
}

// Show the protocol that the URL names. After a reload, play its stored steps again.
async function selectProtocol() {
  const name = Object.keys(pageData).find((key) => location.hash === `#${key}`) ?? Object.keys(pageData)[0];
  const storedSteps = runs[name] ? [] : JSON.parse(sessionStorage.getItem(name) ?? "[]");
  runs[name] ??= { steps: [], updates: [await fetchUpdate(name, [])] };
  service = name;
  try {
    for (const [index, step] of storedSteps.entries()) {
      showStatus(`Replaying step ${index + 1} of ${storedSteps.length}`);
      await appendStep(step);
    }
  } finally {
    showRun();
  }
}

addEventListener("frameshown", () => {
  const inFlight = recording.arrows
    .filter(({ sent, ended }) => sent <= current && (ended === null || ended > current))
    .sort((a, b) => a.sent - b.sent);
  drawButtons();
  drawMap(recording.frames[current], inFlight);
  drawMessages(inFlight);
  if (showsLatestFrame()) drawEarlierNotes();
  showStatus(describeStatus());
});
addEventListener("hashchange", () => enqueue(selectProtocol));
byId("undo").onclick = () => enqueue(() => keepSteps(Math.max(runs[service].steps.length - 1, 0)));
byId("reset").onclick = () => enqueue(() => keepSteps(0));
byId("save").onclick = () => enqueue(saveStory);
// These buttons only browse the events. Their labels must not be confused with "Go back".
byId("back").textContent = "Earlier";
byId("next").textContent = "Later";
const protocolLinks = Object.entries(pageData).map(([name, { title }]) => html("a", { href: `#${name}` }, title));
document.querySelector("header").append(html("nav", { id: "protocols", "aria-label": "Protocol" }, ...protocolLinks));
enqueue(selectProtocol);
