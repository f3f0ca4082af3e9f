// The controls that move between runs: "Go back", "Start over", the menu of the archived runs, and
// the replay that each of them may need.

const runMenu = html("select", { id: "archive" });

// The run that "Start over" has cleared in this tab, and that "Go back" returns to.
const clearedKey = () => `${playground}-cleared`;
const loadClearedSteps = () => [tabStorage.get(clearedKey())].find(isStepList) ?? [];

// Return a handler that stops Play, and then runs a job.
const whilePaused = (job) => () =>
  enqueue(() => {
    pause();
    return job();
  });

// Each step of a replay is a job of its own, so that a click does not wait for the whole replay.
async function continueReplay() {
  const run = runs[playground];
  if (isReplayed() || run.replayError) return;
  drawStatus();
  await replayNextStep().catch((error) => (run.replayError = error.message));
  if (isReplayed() || run.replayError) showRun();
  else enqueue(continueReplay);
}

// Show the steps that have been played, and replay the others.
function startReplay() {
  runs[playground].replayError = "";
  showRun();
  enqueue(continueReplay);
}

function openRun(steps) {
  setSteps(steps);
  prepareServer();
  startReplay();
}

function goBack() {
  const { steps } = runs[playground];
  if (steps.length) return openRun(steps.slice(0, -1));
  openRun(loadClearedSteps());
  tabStorage.delete(clearedKey());
}

function startOver() {
  const { steps } = runs[playground];
  if (steps.length) tabStorage.set(clearedKey(), steps);
  openRun([]);
}

// The student may have changed the code before restarting the server, so all updates are replaced.
async function retryReplay() {
  runs[playground].updates = [await fetchUpdate(playground, [])];
  startReplay();
}

function describeRun({ steps, changedMs }) {
  const time = new Date(changedMs).toLocaleString("en", { month: "short", day: "numeric", hour: "numeric", minute: "numeric", hour12: false });
  return `${time}, ${steps.length} ${steps.length === 1 ? "step" : "steps"}`;
}

function drawHistoryControls() {
  const { steps, replayError } = runs[playground];
  byId("reset").disabled = byId("save").disabled = !steps.length;
  byId("undo").disabled = !steps.length && !loadClearedSteps().length;
  byId("replay-controls").hidden = !replayError;
  const archived = listArchivedRuns(playground);
  const options = archived.map((run) => html("option", { value: run.key }, describeRun(run)));
  patchChildren(runMenu, [html("option", { value: "", disabled: "" }, "Select a run"), ...options]);
  runMenu.selectedIndex = 1 + archived.findIndex((run) => deepEqual(run.steps, steps));
  runMenu.parentElement.hidden = !archived.length;
}

byId("undo").onclick = whilePaused(goBack);
byId("reset").onclick = whilePaused(startOver);
byId("retry").onclick = whilePaused(retryReplay);
byId("resume").onclick = whilePaused(() => openRun(runs[playground].steps.slice(0, countPlayedSteps())));
runMenu.onchange = () => {
  const key = runMenu.value;
  whilePaused(() => {
    const run = listArchivedRuns(playground).find((other) => other.key === key);
    if (run) openRun(run.steps);
  })();
};
runMenu.onfocus = pause; // Play would redraw the menu while it is open.
document.querySelector("header").append(html("span", { id: "archive-bar", class: "bar", hidden: "" }, html("label", { for: "archive", class: "muted" }, "Stored runs"), runMenu));
addEventListener("storage", () => playground && drawHistoryControls());
addEventListener("beforeunload", (event) => {
  if (hasUnstoredValues() && Object.keys(runs).some((name) => listArchivedRuns(name).length)) event.preventDefault();
});
