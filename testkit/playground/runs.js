// The state of the page: for each playground, the steps so far and the server's update for each of
// them (see session.py).
//
// The steps are the student's work, and change only through `setSteps`, after a click. The updates
// are derived from them. A replay fetches the missing updates and never writes the steps, so it can
// be interrupted at any moment.

const PREPARE_DELAY_MS = 400;
const MAX_REPLAYED_SLICE_MS = 1000; // A long Play is replayed in slices, which keeps the page responsive.

// For each playground that has been opened:
//   steps        The clicked steps. The array is replaced, never modified.
//   updates      The update of the setup, and then one for each step that has been played.
//   replayError  The reason why the replay has stopped before the last step, or "".
const runs = {};
let playground; // The name of the one on screen.
let jobs = Promise.resolve();
let jobCount = 0;
let prepareTimer;

const latestUpdate = () => runs[playground].updates.at(-1);
const countPlayedSteps = () => runs[playground].updates.length - 1;
const isReplayed = () => countPlayedSteps() === runs[playground].steps.length;
const showsLatestFrame = () => isReplayed() && current === recording.frames.length - 1;

// Run a job after all earlier ones, so that quick clicks are neither lost nor reordered. A job in
// the background does not make the page appear busy.
function enqueue(job, { inBackground = false } = {}) {
  const count = (change) => {
    if (!inBackground) document.querySelector("main").setAttribute("aria-busy", (jobCount += change) > 0);
  };
  count(1);
  jobs = jobs
    .then(job)
    .catch((error) => {
      pause();
      showStatus(error.message, true);
    })
    .finally(() => count(-1));
  return jobs;
}

// Return the steps with one `run` step in place of consecutive ones, as the server counts them.
function mergeRuns(steps) {
  const merged = [];
  for (const step of steps) {
    merged.push(isRunStep(step) && isRunStep(merged.at(-1)) ? ["run", merged.pop()[1] + step[1]] : step);
  }
  return merged;
}

// Send steps to the server, and return the body of its response.
async function postSteps(action, name, steps) {
  const reportNoResponse = () => {
    throw new Error("The playground's server does not respond. Start it again, and then retry.");
  };
  const response = await fetch(`${action}/${name}`, { method: "POST", body: JSON.stringify(steps) }).catch(reportNoResponse);
  const body = await response.text().catch(reportNoResponse);
  if (!response.ok) throw new Error(body);
  return body;
}

const listColumns = (frames) => frames.flatMap((frame) => Object.values(frame.rows).flatMap(Object.keys));

async function fetchUpdate(name, steps) {
  const update = JSON.parse(await postSteps("play", name, steps));
  return { ...update, columns: [...new Set(listColumns(update.frames))] };
}

// Return the update of `step`, which follows `earlierSteps`.
function fetchStep(earlierSteps, step) {
  clearTimeout(prepareTimer);
  return fetchUpdate(playground, [...mergeRuns(earlierSteps), step]);
}

// Return one update for two consecutive slices of a `run` step.
const joinUpdates = (earlier, later) => ({
  ...later,
  frames: earlier.frames.concat(later.frames),
  ended_arrows: earlier.ended_arrows.concat(later.ended_arrows),
  columns: [...new Set([...earlier.columns, ...later.columns])],
  sources: { ...earlier.sources, ...later.sources },
});

// Change and store the steps of the run on screen. Keep the updates of the steps that it still
// begins with.
function setSteps(steps) {
  const run = runs[playground];
  const firstChange = run.steps.findIndex((step, index) => !deepEqual(step, steps[index]));
  if (firstChange >= 0) run.updates.splice(firstChange + 1);
  run.steps = steps;
  storeSteps(playground, steps);
}

// Play a step, and return its update. With `continuesRun`, it becomes part of the previous `run`
// step, so that "Go back" removes both.
async function appendStep(step, { continuesRun = false } = {}) {
  const { steps, updates } = runs[playground];
  const [earlier, update] = [updates.at(-1), await fetchStep(steps, step)];
  const isJoined = continuesRun && isRunStep(steps.at(-1));
  setSteps(isJoined ? [...steps.slice(0, -1), ...mergeRuns([steps.at(-1), step])] : [...steps, step]);
  updates.push(isJoined ? joinUpdates(earlier, update) : update);
  return update;
}

// Fetch the first update that is missing.
async function replayNextStep() {
  const { steps, updates } = runs[playground];
  const [earlierSteps, step] = [steps.slice(0, countPlayedSteps()), steps[countPlayedSteps()]];
  const slice = (doneMs) => ["run", Math.min(MAX_REPLAYED_SLICE_MS, step[1] - doneMs)];
  let update = await fetchStep(earlierSteps, isRunStep(step) ? slice(0) : step);
  // If a slice fails or reaches a limit, it has no controls, and the server accepts no further one.
  for (let doneMs = MAX_REPLAYED_SLICE_MS; isRunStep(step) && doneMs < step[1] && update.controls.length; doneMs += MAX_REPLAYED_SLICE_MS) {
    update = joinUpdates(update, await fetchStep([...earlierSteps, ["run", doneMs]], slice(doneMs)));
  }
  updates.push(update);
}

// A cluster cannot run backward, so let the server replay the steps before the next click. This
// only saves time: if it fails, that click reports the error.
function prepareServer() {
  const [name, steps] = [playground, mergeRuns(runs[playground].steps)];
  clearTimeout(prepareTimer);
  prepareTimer = setTimeout(() => postSteps("prepare", name, steps).catch(console.warn), PREPARE_DELAY_MS);
}

// Return all updates of the playground on screen as one recording for the viewer.
function assembleRecording() {
  const { updates } = runs[playground];
  const { legend, failure, in_flight } = latestUpdate();
  const columns = new Set(updates.flatMap((update) => update.columns));
  columns.delete("cannot reach"); // The map shows the cut links, and the logs need the space.
  return {
    title: `Playground: ${pageData[playground].title}`,
    legend,
    failure,
    verdict: failure && `FAILED ${failure}`,
    frames: updates.flatMap((update) => update.frames),
    columns: [...columns],
    arrows: [...updates.flatMap((update) => update.ended_arrows), ...in_flight],
    sources: Object.assign({}, ...updates.map((update) => update.sources)),
  };
}
