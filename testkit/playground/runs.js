// The state of the page: for each playground, the steps so far and the server's update for each of
// them (see session.py).

const REPLAY_DELAY_MS = 400;
const MAX_REPLAYED_SLICE_MS = 1000; // A long Play is replayed in slices, which keeps the page responsive.

const runs = {}; // For each playground, its `steps` and its `updates`. The first update is the setup.
let playground; // The name of the one on screen.
let jobs = Promise.resolve();
let jobCount = 0;
let replayTimer;

const latestUpdate = () => runs[playground].updates.at(-1);
const showsLatestFrame = () => current === recording.frames.length - 1;
const isRunStep = (step) => step?.[0] === "run";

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

async function postSteps(action, name, steps) {
  const response = await fetch(`${action}/${name}`, { method: "POST", body: JSON.stringify(steps) }).catch(() => {
    throw new Error("The playground's server does not respond. Start it again, and repeat the click.");
  });
  if (!response.ok) throw new Error(await response.text());
  return response;
}

const listColumns = (frames) => frames.flatMap((frame) => Object.values(frame.rows).flatMap(Object.keys));

async function fetchUpdate(name, steps) {
  const update = await (await postSteps("play", name, steps)).json();
  return { ...update, columns: [...new Set(listColumns(update.frames))] };
}

// Play a step, and return its update. With `continuesRun`, it becomes part of the previous `run`
// step, so that "Go back" removes both.
async function appendStep(name, step, { continuesRun = false } = {}) {
  clearTimeout(replayTimer);
  const { steps, updates } = runs[name];
  const update = await fetchUpdate(name, [...mergeRuns(steps), step]);
  if (continuesRun && isRunStep(steps.at(-1))) {
    const earlier = updates.pop();
    updates.push({
      ...update,
      frames: earlier.frames.concat(update.frames),
      ended_arrows: earlier.ended_arrows.concat(update.ended_arrows),
      columns: [...new Set([...earlier.columns, ...update.columns])],
      sources: { ...earlier.sources, ...update.sources },
    });
    steps.push(...mergeRuns([steps.pop(), step]));
  } else {
    updates.push(update);
    steps.push(step);
  }
  return update;
}

async function replayStep(name, step) {
  if (!isRunStep(step)) return appendStep(name, step);
  for (let doneMs = 0; doneMs < step[1]; doneMs += MAX_REPLAYED_SLICE_MS) {
    await appendStep(name, ["run", Math.min(MAX_REPLAYED_SLICE_MS, step[1] - doneMs)], { continuesRun: doneMs > 0 });
  }
}

function keepSteps(count) {
  const name = playground;
  runs[name].steps.length = count;
  runs[name].updates.length = count + 1;
  // A cluster cannot run backward, so let the server replay the steps before the next click.
  clearTimeout(replayTimer);
  replayTimer = setTimeout(() => {
    postSteps("prepare", name, mergeRuns(runs[name].steps)).catch((error) => showStatus(error.message, true));
  }, REPLAY_DELAY_MS);
}

// Return all updates of the playground on screen as one recording for the viewer.
function assembleRecording() {
  const { updates } = runs[playground];
  const { legend, failure, in_flight } = latestUpdate();
  return {
    title: `Playground: ${pageData[playground].title}`,
    legend,
    failure,
    verdict: failure && `FAILED ${failure}`,
    frames: updates.flatMap((update) => update.frames),
    columns: [...new Set(updates.flatMap((update) => update.columns))],
    arrows: [...updates.flatMap((update) => update.ended_arrows), ...in_flight],
    sources: Object.assign({}, ...updates.map((update) => update.sources)),
  };
}
