// Time series charts, drawn with uPlot. The history exists only in the browser, and starts when the page is opened.
//
//   const history = new History();
//   history.record({ node1: { counters: { acks: 1200 }, gauges: { ready: 7 } } }); // After each response or event.
//
//   html`<div class="charts">
//     <${Chart} title="Acks" scope="Cluster" unit="/s" history=${history} series=${[{ label: "Acks", value: "acks" }]} />
//   </div>`

import { formatNumber, formatTime, html } from "./kit.js";
import { Component, createRef } from "./preact.js";
import uPlot from "./uplot.js";

const MIN_SPAN_MS = 60_000; // The time axis grows from this span to MAX_SPAN_MS.
const MAX_SPAN_MS = 600_000;
const MIN_INTERVAL_MS = 800; // A sample that arrives sooner than this replaces the newest point.
const RATE_WINDOW_MS = 5000;

/** The last ten minutes of a set of gauges and rates. */
export class History {
  points = []; // {atMs, values}, oldest first. A value that is absent is unknown, and is drawn as a gap.
  #samples = []; // {atMs, sources} within the rate window. No counter has restarted between them.
  #pointCreatedAtMs = 0;

  /** Samples that are more than `maxGapMs` apart are not connected, as after a hidden tab or a lost connection. */
  constructor({ maxGapMs = 5000 } = {}) {
    this.maxGapMs = maxGapMs;
  }

  /**
   * Add a sample that has just arrived. `sources` maps an ID, usually a node's, to `{gauges, counters, epoch, clockMs}`.
   *
   * - `gauges` maps names to current values. The point gets the sum over all sources.
   * - `counters` maps names to totals. The point gets the summed increase per second, over about five seconds.
   * - `epoch` is a string or number that changes when the counters restart or jump, such as an incarnation or a term.
   * - `clockMs` is the source's clock at the time of the sample. It keeps a delayed sample from distorting the rates.
   *
   * All four are optional. The rates have a gap if a source comes or goes, an epoch changes, or a counter decreases.
   * Pass `{}` if nothing is known.
   */
  record(sources) {
    const atMs = Date.now();
    if (atMs < this.points.at(-1)?.atMs) [this.points, this.#samples] = [[], []]; // The user's clock was set back.
    const points = this.points.filter((point) => atMs - point.atMs <= MAX_SPAN_MS);
    const previous = this.#samples.at(-1);
    const isLate = previous && atMs - previous.atMs > this.maxGapMs;
    const isContinuous = previous && !isLate && continues(previous.sources, sources);
    if (isLate) points.push({ atMs: atMs - 1, values: {} });
    if (!isContinuous) this.#samples = [];
    if (previous && atMs - this.#pointCreatedAtMs < MIN_INTERVAL_MS) {
      // Buffered events arrive in a burst, and only the last of them is current.
      points.pop();
      this.#samples.pop();
    } else {
      this.#pointCreatedAtMs = atMs;
    }
    while (atMs - this.#samples[1]?.atMs >= RATE_WINDOW_MS) this.#samples.shift();
    const sample = { atMs, sources };
    this.points = [...points, { atMs, values: computeValues(this.#samples[0], sample) }];
    this.#samples.push(sample);
  }

  /** The current gauges and rates by name. It is empty if the newest sample is outdated. */
  get latest() {
    const point = this.points.at(-1);
    return point && Date.now() - point.atMs <= this.maxGapMs ? point.values : {};
  }
}

/** Return whether two samples have the same sources, and none of their counters has restarted. */
function continues(before, after) {
  return Object.keys(before).length === Object.keys(after).length && Object.entries(after).every(([id, source]) => {
    const earlier = before[id];
    if (!earlier || earlier.epoch !== source.epoch || source.clockMs < earlier.clockMs) return false;
    return !Object.entries(source.counters ?? {}).some(([name, total]) => (total ?? NaN) < earlier.counters?.[name]);
  });
}

/** Sum the gauges, and the rates since the sample `baseline`. Omit a value if a source gives it as null or undefined. */
function computeValues(baseline, { atMs, sources }) {
  const values = {};
  const add = (name, value) => (values[name] = (values[name] ?? 0) + value);
  for (const [id, { gauges = {}, counters = {}, clockMs }] of Object.entries(sources)) {
    for (const [name, value] of Object.entries(gauges)) add(name, value ?? NaN);
    if (!baseline) continue;
    const earlier = baseline.sources[id];
    const elapsedMs = Number.isFinite(clockMs) ? clockMs - earlier.clockMs : atMs - baseline.atMs;
    if (elapsedMs < MIN_INTERVAL_MS / 2) return computeValues(undefined, { atMs, sources }); // Too short for a rate.
    for (const [name, total] of Object.entries(counters)) add(name, (1000 * ((total ?? NaN) - (earlier.counters?.[name] ?? NaN))) / elapsedMs);
  }
  return Object.fromEntries(Object.entries(values).filter(([, value]) => Number.isFinite(value)));
}

const DARK_THEME = matchMedia("(prefers-color-scheme: dark)");
const AXIS_NUMBERS = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });
const VALUE_STEPS = Array.from({ length: 13 }, (_, power) => [1, 2, 5].map((step) => step * 10 ** power)).flat();
const TIME_STEPS_MS = [15_000, 30_000, 60_000, 120_000, 300_000];

const colorOf = ({ color }, index) => `var(--${color ?? `c${index + 1}`})`;

function valueOf({ value }, values) {
  const result = typeof value === "function" ? value(values) : values[value];
  return Number.isFinite(result) ? result : null;
}

/**
 * A line chart. Its legend shows the values under the pointer or finger, and otherwise the latest ones.
 *
 * - `title` names the chart, and `scope` states what it covers, such as "Cluster" or "node1".
 * - `history`: A `History`. Several charts can share one.
 * - `series`: Each is `{label, value, color}`. `value` is the name of a gauge or counter, or a function of a point's
 *   values that returns NaN for a gap. The optional `color` names a variable of page.css, such as "c3" or "bad".
 * - `unit`: A short suffix for every value, such as "/s" or "%". Omit it for a count that the title names.
 * - `max`: The top of the value axis. By default, the axis fits the data. It always starts at zero.
 *
 * Give the chart a new `key` to change the number or the colors of its series.
 */
export class Chart extends Component {
  state = { hoveredAtMs: null };
  #container = createRef();
  #plot;
  #drawnPoints;
  #observer = new ResizeObserver(() => this.#plot.setSize(this.#size()));

  componentDidMount() {
    this.#createPlot();
    this.#observer.observe(this.#container.current);
    DARK_THEME.addEventListener("change", this.#createPlot);
  }

  componentDidUpdate() {
    if (this.#drawnPoints !== this.props.history.points) this.#plot.setData(this.#takeData());
  }

  componentWillUnmount() {
    DARK_THEME.removeEventListener("change", this.#createPlot);
    this.#observer.disconnect();
    this.#plot.destroy();
  }

  #size() {
    return { width: this.#container.current.clientWidth, height: this.#container.current.clientHeight };
  }

  #takeData() {
    const points = (this.#drawnPoints = this.props.history.points);
    return [points.map(({ atMs }) => atMs), ...this.props.series.map((line) => points.map(({ values }) => valueOf(line, values)))];
  }

  #createPlot = () => {
    const container = this.#container.current;
    const resolve = (color) => { // A canvas does not understand CSS variables.
      container.style.color = color;
      return getComputedStyle(container).color;
    };
    const axis = {
      stroke: resolve("var(--soft)"), font: `11px ${getComputedStyle(container).fontFamily}`,
      grid: { stroke: resolve("var(--line)"), width: 1 }, ticks: { show: false },
    };
    const timeRange = ({ data: [times] }) => {
      const end = times.at(-1) ?? Date.now();
      return [Math.min(times[0] ?? end, end - MIN_SPAN_MS), end];
    };
    this.#plot?.destroy();
    this.#plot = new uPlot({
      ...this.#size(),
      ms: 1,
      padding: [8, 24, 0, 0],
      legend: { show: false },
      cursor: { y: false, drag: { x: false } },
      scales: { x: { range: timeRange }, y: { range: (plot, low, high) => [0, this.props.max ?? Math.max(1, Math.ceil(1.1 * high))] } },
      axes: [
        { ...axis, size: 22, space: 70, incrs: TIME_STEPS_MS, values: (plot, times) => times.map(formatTime) },
        { ...axis, size: 50, space: 22, incrs: VALUE_STEPS, values: (plot, ticks) => ticks.map((tick) => AXIS_NUMBERS.format(tick) + (this.props.unit ?? "")) },
      ],
      series: [{}, ...this.props.series.map(colorOf).map((color) => ({
        stroke: resolve(color), fill: resolve(`color-mix(in srgb, ${color} 9%, transparent)`), width: 1.75, points: { show: false, fill: resolve(color) },
      }))],
      hooks: { setCursor: [({ data, cursor }) => this.setState({ hoveredAtMs: data[0][cursor.idx] ?? null })] },
    }, this.#takeData(), container);
  };

  /** Move the cursor with a finger, and hide it when the finger is lifted. uPlot itself handles only the mouse. */
  #followTouch = (event) => {
    const [touch] = event.touches;
    if (!touch && event.cancelable) event.preventDefault(); // An emulated mouse event would show the cursor again.
    this.#plot.setCursor({ left: touch ? touch.clientX - this.#plot.over.getBoundingClientRect().left : -10, top: touch ? 0 : -10 });
  };

  render({ title, scope, history, series, unit = "" }, { hoveredAtMs }) {
    const hovered = history.points.find(({ atMs }) => atMs === hoveredAtMs);
    const format = (value) => (value === null ? "–" : formatNumber(value) + unit);
    const describe = (line) => {
      const known = history.points.map(({ values }) => valueOf(line, values)).filter((value) => value !== null);
      return `${line.label}: ${known.length > 0 ? `between ${format(Math.min(...known))} and ${format(Math.max(...known))}` : "no data"}`;
    };
    return html`
      <figure class="chart" aria-label=${title}>
        <figcaption>
          <strong>${title}</strong> <span class="soft">${hovered ? formatTime(hovered.atMs) : scope}</span>
          <ul>${series.map((line, index) => html`
            <li style=${{ "--series": colorOf(line, index) }}>${line.label} <b>${format(valueOf(line, hovered?.values ?? history.latest))}</b></li>`)}
          </ul>
        </figcaption>
        <div class="plot" ref=${this.#container} role="img" aria-label=${series.map(describe).join(". ")}
          ontouchstart=${this.#followTouch} ontouchmove=${this.#followTouch} ontouchend=${this.#followTouch} ontouchcancel=${this.#followTouch}></div>
      </figure>`;
  }
}
