// Keeps the runs in the browser's storage.
//
// The archive has every run of every tab. A run in the archive is only ever replaced by one that
// continues it, so neither a click nor another tab can shorten it. Besides the archive, each tab
// stores the run that it shows, which is what a reload returns to.

const MAX_ARCHIVED_RUNS = 100; // For each playground.

// A storage area with JSON values. The browser can deny access to the area, and it can be full. A
// value that cannot be written stays in memory, in `unstored`.
class StorageArea {
  unstored = new Map();

  constructor(name) {
    this.name = name;
  }

  keys() {
    const storedKeys = this.#attempt((area) => Object.keys(area)) ?? [];
    return [...new Set([...storedKeys, ...this.unstored.keys()])];
  }

  get(key) {
    return this.unstored.get(key) ?? this.#attempt((area) => JSON.parse(area.getItem(key)));
  }

  set(key, value) {
    this.unstored.set(key, value);
    this.#attempt((area) => {
      area.setItem(key, JSON.stringify(value));
      this.unstored.delete(key);
    });
  }

  delete(key) {
    this.unstored.delete(key);
    this.#attempt((area) => area.removeItem(key));
  }

  // Return the result of `action`, or null if the area is unavailable, is full or has invalid JSON.
  #attempt(action) {
    try {
      return action(window[this.name]);
    } catch {
      return null;
    }
  }
}

const tabStorage = new StorageArea("sessionStorage");
const browserStorage = new StorageArea("localStorage");

const hasUnstoredValues = () => tabStorage.unstored.size + browserStorage.unstored.size > 0;
const isStepList = (value) => Array.isArray(value) && value.every(Array.isArray);
const isRunStep = (step) => step?.[0] === "run";

// Return whether `steps` begins with `start`. Play extends a run by making its last step longer.
const startsWithSteps = (steps, start) =>
  start.every((step, index) =>
    index === start.length - 1 && isRunStep(step) && isRunStep(steps[index])
      ? step[1] <= steps[index][1]
      : deepEqual(step, steps[index]),
  );

// Return the archived runs of a playground, newest first. None of them begins with another.
const listArchivedRuns = (name) =>
  browserStorage
    .keys()
    .filter((key) => key.startsWith(`${name}-run-`))
    .map((key) => ({ ...browserStorage.get(key), key }))
    .filter(({ steps }) => isStepList(steps))
    .sort((a, b) => b.changedMs - a.changedMs);

// Each run has its own key, so that two tabs do not overwrite each other's runs.
function archiveRun(name, steps) {
  const archived = listArchivedRuns(name);
  if (!steps.length || archived.some((run) => startsWithSteps(run.steps, steps))) return;
  const continued = archived.find((run) => startsWithSteps(steps, run.steps));
  browserStorage.set(continued?.key ?? `${name}-run-${crypto.randomUUID()}`, { steps, changedMs: Date.now() });
  if (continued || hasUnstoredValues()) return;
  for (const { key } of archived.slice(MAX_ARCHIVED_RUNS - 1)) browserStorage.delete(key);
}

function storeSteps(name, steps) {
  archiveRun(name, steps);
  for (const area of [tabStorage, browserStorage]) area.set(name, steps);
}

// Return the steps of this tab's run. A new tab starts with the run that any tab has changed last.
function loadSteps(name) {
  const steps = [tabStorage.get(name), browserStorage.get(name)].find(isStepList) ?? [];
  archiveRun(name, steps);
  tabStorage.set(name, steps);
  return steps;
}
