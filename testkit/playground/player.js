// The Play button. It adds short `run` steps, one at a time, at the pace of the speed control.

const SLOWDOWNS = [100, 40, 20, 10, 5, 2]; // Real time divided by simulated time.
const DEFAULT_SLOWDOWN = 20;
const SLICE_INTERVAL_MS = 50;
// The most real time that one slice covers. A busy machine slows the run down, and builds no backlog.
const MAX_SLICE_MS = 200;

// Null while paused. Otherwise `lastMs` is the real time of the latest slice, `owedMs` is the
// simulated time that has not been played yet, and `hasStep` is whether a slice has been played.
let playback = null;

const selectedSlowdown = () => SLOWDOWNS[byId("speed").valueAsNumber];
const playLeftMs = () => (isReplayed() ? latestUpdate().play_left_ms : 0);

function drawClockControls() {
  const label = playback ? "Pause" : "Play";
  if (byId("run").textContent !== label) byId("run").textContent = label;
  byId("run").disabled = !playback && !(playground && playLeftMs());
  byId("slowdown").textContent = `${selectedSlowdown()}× slower`;
  byId("speed").setAttribute("aria-valuetext", `${selectedSlowdown()} times slower than real time`);
  // A screen reader could not keep up with the events.
  byId("description").setAttribute("aria-live", playback ? "off" : "polite");
  byId("map").classList.toggle("playing", Boolean(playback));
}

function pause() {
  playback = null;
  drawClockControls();
}

async function playSlice(state) {
  if (playback !== state) return;
  const nowMs = performance.now();
  state.owedMs += Math.min(nowMs - state.lastMs, MAX_SLICE_MS) / selectedSlowdown();
  state.lastMs = nowMs;
  const durationMs = Math.min(Math.floor(state.owedMs), playLeftMs());
  if (durationMs) {
    state.owedMs -= durationMs;
    const { frames, controls } = await appendStep(["run", durationMs], { continuesRun: state.hasStep });
    state.hasStep = true;
    // The user may have moved to an earlier event while the request was in flight.
    if (frames.length || !controls.length) showRun(showsLatestFrame() ? Infinity : current);
    else showProgress();
  }
  if (!playLeftMs()) pause();
}

async function play() {
  const state = (playback = { lastMs: performance.now(), owedMs: 0, hasStep: false });
  seek(Infinity);
  while (playback === state) {
    const interval = new Promise((resolve) => setTimeout(resolve, SLICE_INTERVAL_MS));
    await enqueue(() => playSlice(state), { inBackground: true });
    await interval;
  }
}

byId("speed").max = SLOWDOWNS.length - 1;
byId("speed").value = SLOWDOWNS.indexOf(DEFAULT_SLOWDOWN);
byId("speed").oninput = drawClockControls;
// The focused control takes the arrow keys, which should step through the events after a click.
byId("speed").onpointerup = () => byId("speed").blur();
// The click is queued like any other, so it takes effect after a slice that is in flight.
byId("run").onclick = () => enqueue(() => void (playback ? pause() : play()));
document.addEventListener("visibilitychange", () => document.hidden && pause());
