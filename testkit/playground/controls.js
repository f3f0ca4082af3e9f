// Shows the run of the selected playground in the viewer, and saves it as a story.

const MAX_EARLIER_NOTES = 30;
const MAX_EARLIER_FRAMES = 400; // How far back those notes are collected.
const STORAGE_WARNING = "The browser's storage is full or turned off. To keep a run, save it as a story.";

function showStatus(text, isError = false) {
  if (byId("status").textContent !== text) byId("status").textContent = text;
  byId("status").classList.toggle("error", isError);
}

function showRun(frameIndex = Infinity) {
  const { has_network, can_play } = pageData[playground];
  const focusedLabel = document.activeElement.getAttribute("aria-label");
  byId("network").hidden = !has_network;
  byId("diagram").toggleAttribute("hidden", !has_network);
  byId("clock-controls").hidden = !can_play;
  showRecording(assembleRecording(), frameIndex);
  // If the button that was pressed has been replaced, return the keyboard focus to its successor.
  if (focusedLabel) document.querySelector(`[aria-label="${CSS.escape(focusedLabel)}"]`)?.focus({ preventScroll: true });
}

// Show what changes with time alone. While Play runs, this is called between the events too.
function showProgress() {
  const frame = recording.frames[current];
  const figure = showsLatestFrame() ? latestUpdate().figure : frame.figure;
  const timers = figure?.kind === "timers" ? figure : null;
  drawHistoryControls();
  if (pageData[playground].has_network) drawMap(frame, listInFlight(), timers);
  byId("time").textContent = timers ? `${timers.now_ms} ms` : "";
  drawClockControls();
  drawStatus();
}

function drawStatus() {
  const warning = hasUnstoredValues() ? STORAGE_WARNING : "";
  showStatus(`${describeStatus()} ${warning}`.trim(), Boolean(warning || runs[playground].replayError));
}

const listInFlight = () =>
  recording.arrows
    .filter(({ sent, ended }) => sent <= current && (ended === null || ended > current))
    .sort((a, b) => a.sent - b.sent);

// One click can cause many events. List the notes of the earlier ones, such as a client's response.
function drawEarlierNotes() {
  const frames = showsLatestFrame() ? latestUpdate().frames.slice(-MAX_EARLIER_FRAMES, -1) : [];
  const notes = frames.flatMap((frame) => frame.notes).slice(-MAX_EARLIER_NOTES).reverse();
  byId("earlier").hidden = !notes.length;
  patchChildren(byId("earlier-notes"), notes.map((note) => html("li", {}, note)));
}

function describeStatus() {
  const { frames, controls, failure, play_left_ms } = latestUpdate();
  const { steps, replayError } = runs[playground];
  const progress = `step ${countPlayedSteps() + 1} of ${steps.length}`;
  if (replayError) return `The replay has stopped at ${progress}. ${replayError}`;
  if (!isReplayed()) return `Replaying ${progress}.`;
  if (!showsLatestFrame()) return "This is an earlier event. Move the slider to its end to continue.";
  if (failure) return "This step has failed. Save the story, or go back.";
  if (!controls.length) return "This run has reached its maximum length. Save the story, go back or start over.";
  if (pageData[playground].can_play && !play_left_ms) return "Play has reached its time limit. Continue by clicking, go back or start over.";
  if (!frames.length && !isRunStep(steps.at(-1))) return "Time has passed, but no timer had an effect. Repeat it, or try a fault.";
  if (!steps.length && loadClearedSteps().length) return '"Go back" returns to the previous run.';
  return "";
}

function saveStory() {
  const { steps: setup, ...fields } = pageData[playground].story;
  const steps = [...setup, ...mergeRuns(runs[playground].steps)].map((step) => `  ${JSON.stringify(step)}`);
  // One step on each line makes it easy to add captions.
  const text = `${JSON.stringify(fields).slice(0, -1)},\n "steps": [\n${steps.join(",\n")}\n]}\n`;
  const name = `${playground}-${new Date().toTimeString().slice(0, 8).replaceAll(":", "")}.json`;
  html("a", { href: `data:application/json,${encodeURIComponent(text)}`, download: name }).click();
  showStatus(`Move the downloaded file into the project, and replay it with: make story ${name}`);
}

// Show the playground that the URL names. When it is first opened, replay its stored steps.
async function selectPlayground() {
  const name = Object.keys(pageData).find((key) => location.hash === `#${key}`) ?? Object.keys(pageData)[0];
  runs[name] ??= { updates: [await fetchUpdate(name, [])], steps: loadSteps(name) };
  playground = name;
  for (const link of byId("protocols").children) link.setAttribute("aria-current", link.hash === `#${name}`);
  drawTask();
  startReplay();
}

function createPlaygroundLink([name, { title }]) {
  const link = html("a", { href: `#${name}` }, title);
  // After a failed attempt, the URL already names the playground, so a click causes no "hashchange".
  link.onclick = () => {
    if (link.hash === location.hash) whilePaused(selectPlayground)();
  };
  return link;
}

addEventListener("rowscreated", ({ detail: rows }) => addNodeButtons(rows));
addEventListener("frameshown", () => {
  if (!showsLatestFrame()) pause();
  drawToolbar();
  drawMessages(listInFlight());
  drawEarlierNotes();
  showProgress();
});
addEventListener("hashchange", whilePaused(selectPlayground));
byId("save").onclick = whilePaused(saveStory);
// These buttons only browse the events. Their labels must not be confused with "Go back".
byId("back").textContent = "Earlier";
byId("next").textContent = "Later";
byId("description").classList.add("panel");
byId("description").prepend(byId("status-bar"));
byId("description").append(
  html("div", { id: "earlier", hidden: "" }, html("h3", { class: "muted" }, "Before that, newest first"), html("ul", { id: "earlier-notes" })),
);
const protocolLinks = Object.entries(pageData).map(createPlaygroundLink);
document.querySelector("header").append(html("nav", { id: "protocols", "aria-label": "Protocol" }, ...protocolLinks));
enqueue(selectPlayground);
