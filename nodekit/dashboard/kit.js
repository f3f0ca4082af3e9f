// What pages are made of: elements by Preact, templates by htm. Both only ever make text nodes of text.

import htm from "./htm.js";
import { Component, h, render } from "./preact.js";

export { Live, typed } from "./live.js";
export const html = htm.bind(h);
export const FIRST = 100; // rows that a table shows; the rest is found by searching

let view = () => null;
let due = false;

/** From now on the page is what `what()` gives. Call `redraw` when that has changed. */
export function draw(what) {
  view = what;
  drawNow();
}

/** Draw again soon: ten times a second at most, and not while nobody looks. */
export function redraw() {
  if (due) return;
  due = true;
  setTimeout(() => requestAnimationFrame(drawNow), 90);
}

function drawNow() {
  due = false;
  render(view(), document.getElementById("page"));
}

/**
 * Loads what may have changed. `load()` gives for how many ms the node is to be left alone then: what takes
 * it long is asked for seldom. `soon()`: something changed; `now()`: somebody waits for it.
 */
export class Loader {
  #load;
  #timer = 0;
  #wanted = false;
  #asked = 0;

  constructor(load) {
    this.#load = load;
  }

  soon() {
    if (this.#timer) this.#wanted = true;
    else this.now();
  }

  async now() {
    clearTimeout(this.#timer);
    this.#wanted = false;
    this.#timer = -1;
    const asked = ++this.#asked;
    let rest = 1000;
    try {
      rest = await this.#load(() => asked === this.#asked);
    } catch (error) {
      if (error.status) tell(error.message, { bad: true }); // else the connection is lost, which is shown
    }
    if (asked !== this.#asked) return; // somebody could not wait for this one
    redraw();
    this.#timer = setTimeout(() => {
      this.#timer = 0;
      if (this.#wanted) this.now();
    }, rest);
  }
}

// --- the frame -------------------------------------------------------------------------------------

const TOLD_MS = 8000;
let told = { text: "", bad: false, timer: 0 };

/** Say for some seconds what was done, or what went wrong; screen readers read it out. */
export function tell(text, { bad = false } = {}) {
  clearTimeout(told.timer);
  told = { text, bad, timer: text && setTimeout(() => tell(""), TOLD_MS) };
  redraw();
}

/** Do something that a person asked for: tell `done(its result)`, or why it failed. Gives whether it was done. */
export async function attempt(action, done) {
  try {
    const result = await action();
    tell(done(result));
    return true;
  } catch (error) {
    tell(error instanceof TypeError ? "The node does not answer; nothing is known of the outcome" : error.message, { bad: true });
    return false;
  }
}

const STATES = {
  connecting: ["soft", "Connecting…"],
  live: ["good", "Live"],
  paused: ["soft", "Paused"],
  lost: ["bad", "Connection lost"],
  token: ["warn", "Token needed"],
};

/** The page around its sections: `live` is its connection, `node` the name of the node that serves it. */
export function Frame({ name, node, live, children }) {
  const [colour, words] = STATES[live.state];
  return html`
    <header class="top"><div>
      <h1>${name}</h1>
      ${node && html`<span class="soft">seen from <strong>${node}</strong></span>`}
      <span class="live ${colour}" role="status" title=${live.why}>
        ${words}${live.state === "lost" && html`<span>: ${live.why}. Trying again</span>`}
      </span>
      ${live.hasToken && html`<button class="plain right" onClick=${() => location.reload()}>Forget the token</button>`}
      ${!live.hasToken && live.state !== "token" && html`
        <nav class="right" aria-label="For programs">
          <a href="openapi.json">API</a><a href="metrics">Metrics</a><a href="status">Status</a>
        </nav>`}
    </div></header>
    <p class="told ${told.bad ? "bad" : ""}" role="status">${told.text}</p>
    <main class=${live.state === "lost" ? "stale" : ""}>${live.state === "token" ? html`<${AskToken} live=${live} />` : children}</main>`;
}

/** As an element's `ref`: keyboard and screen reader go on from there when it appears. */
export const focus = (element) => queueMicrotask(() => element?.focus({ preventScroll: true }));

function AskToken({ live }) {
  const use = (event) => {
    event.preventDefault();
    live.use(new FormData(event.target).get("token"));
  };
  return html`
    <div class="token">
      <h2>This node asks for a token</h2>
      <form onSubmit=${use}>
        <label class="unseen" for="token">Token</label>
        <input id="token" name="token" type="password" autocomplete="off" required placeholder="Token" pattern="[ -ÿ]+" ref=${focus} />
        <button class="main">Show the page</button>
      </form>
      ${live.why && html`<p class="bad" role="alert">${live.why}</p>`}
      <p class="soft">It stays in this page's memory, and is gone when the page is closed or loaded anew.</p>
    </div>`;
}

// --- asking first ----------------------------------------------------------------------------------

/**
 * Ask before something is done. Gives null if the person thinks better of it, else what the fields hold:
 * `fields` are `{name, label, value, required, lines, type, hint}`; `danger` marks what cannot be undone.
 */
export function askFirst({ title, text, action, fields = [], danger = false }) {
  const dialog = document.createElement("dialog");
  dialog.setAttribute("aria-labelledby", "asked");
  const field = ({ name, label, value = "", required = false, lines = false, type = "text", hint }) => html`
    <label for="ask-${name}">${label}</label>
    ${lines
      ? html`<textarea id="ask-${name}" name=${name} required=${required} spellcheck=${false}>${value}</textarea>`
      : html`<input id="ask-${name}" name=${name} type=${type} required=${required} defaultValue=${value} autocomplete="off" />`}
    ${hint && html`<p class="soft">${hint}</p>`}`;
  render(html`
    <form method="dialog">
      <h2 id="asked">${title}</h2>
      ${text && html`<p>${text}</p>`}
      ${fields.map(field)}
      <div class="buttons">
        <button type="button" onClick=${() => dialog.close("no")}>Cancel</button>
        <button value="yes" class=${danger ? "danger" : "main"}>${action}</button>
      </div>
    </form>`, dialog);
  document.body.append(dialog);
  dialog.showModal();
  return new Promise((answered) => {
    dialog.addEventListener("close", () => {
      const given = Object.fromEntries(new FormData(dialog.querySelector("form")));
      dialog.remove();
      answered(dialog.returnValue === "yes" ? given : null);
    });
  });
}

const kindOf = (column) => ["number", "name", "spare"].filter((kind) => column[kind]).join(" ");

// --- tables ----------------------------------------------------------------------------------------

/**
 * The first hundred rows, and a search for the rest.
 *
 * `columns`: `{title, cell(row), number, name}`; a `name` column holds words, which may be long. Where the
 * table can be in several orders: `sort()` chooses that of the column, `sorted` marks the present one.
 * A phone has no room for `spare` columns.
 * `keyOf(row)`: what makes it that row. `total`: how many there are, if `rows` are not all of them;
 * then `search(text)` is told what is looked for, and its owner brings other rows. Otherwise the table
 * looks in `textOf(row)` itself. `label` names the table for who cannot see it. Below the row `opened`
 * stands what `detail(row)` gives.
 */
export class Table extends Component {
  state = { sought: "" };

  render({ label, columns, rows, keyOf, textOf = keyOf, total, search, opened, detail, empty = "None." }, { sought }) {
    const wanted = sought.toLowerCase();
    const found = search || !wanted ? rows : rows.filter((row) => textOf(row).toLowerCase().includes(wanted));
    const all = search ? (total ?? rows.length) : found.length;
    const seek = (event) => {
      this.setState({ sought: event.target.value });
      search?.(event.target.value);
    };
    return html`
      ${((total ?? rows.length) > 8 || sought) && html`
        <p><input type="search" placeholder="Search" aria-label="Search ${label}" value=${sought} onInput=${seek} /></p>`}
      ${found.length === 0
        ? html`<p class="empty">${sought ? `Nothing here has “${sought}” in it.` : empty}</p>`
        : html`<div class="scroll"><table aria-label=${label}>
            <thead><tr>${columns.map((c) => html`
              <th scope="col" class=${kindOf(c)} aria-sort=${c.sorted ? "descending" : null}>
                ${c.sort ? html`<button class="plain" onClick=${c.sort}>${c.title}</button>` : c.title}
              </th>`)}</tr></thead>
            <tbody>${found.slice(0, FIRST).map((row) => html`
              <tr key=${keyOf(row)} class=${keyOf(row) === opened ? "opened" : ""}>
                ${columns.map((c) => html`<td class=${kindOf(c)}>${c.cell(row)}</td>`)}
              </tr>
              ${keyOf(row) === opened && html`<tr key="detail" class="detail"><td colspan=${columns.length}>${detail(row)}</td></tr>`}`)}
            </tbody></table></div>`}
      ${all > FIRST && html`<p class="more">The first ${FIRST} of ${count(all)}; search for the others.</p>`}`;
  }
}

// --- charts ----------------------------------------------------------------------------------------

/** The last values as a line; `what` says them to who cannot see it. `most`: the top of the chart (default: the highest value). */
export function Spark({ values, what, unit = "", most, wide = false }) {
  const highest = Math.max(...values, 0);
  const top = most ?? (highest || 1);
  const step = 100 / Math.max(values.length - 1, 1);
  const line = values.map((value, i) => `${(i * step).toFixed(1)} ${(29 - (28 * value) / top).toFixed(1)}`).join("L");
  const words = `${what}: now ${count(values.at(-1) ?? 0)}${unit}, at most ${count(highest)}${unit}`;
  return html`
    <svg class="spark ${wide ? "wide" : ""}" viewBox="0 0 100 30" preserveAspectRatio="none" role="img" aria-label=${words}>
      <title>${words}</title>
      ${values.length > 1 && html`<path class="under" d="M0 30L${line}L100 30Z" /><path d="M${line}" />`}
    </svg>`;
}

/** How much of `most` there is; `tone` may be "warn" or "bad". */
export function Bar({ value, most, what, tone = "" }) {
  const part = most > 0 ? Math.min(1, Math.max(0, value / most)) : 0;
  return html`
    <span class="bar ${tone}" role="img" aria-label=${what} title=${what}>
      <span style=${{ width: `${(100 * part).toFixed(1)}%` }}></span>
    </span>`;
}

// --- words and numbers -----------------------------------------------------------------------------

const NUMBERS = new Intl.NumberFormat("en");

/** 12345.6 as "12,346", 0.25 as "0.25". */
export function count(value) {
  return NUMBERS.format(Math.abs(value) < 10 ? Math.round(value * 100) / 100 : Math.round(value));
}

/** "1 queue", "2 queues". */
export const many = (value, noun) => `${count(value)} ${noun}${value === 1 ? "" : "s"}`;

/** Milliseconds as people say them: "350 ms", "4.2 s", "3 min", "5 h", "12 days". */
export function lasting(ms) {
  if (ms < 1000) return `${Math.max(0, Math.round(ms))} ms`;
  if (ms < 10_000) return `${(ms / 1000).toFixed(1)} s`;
  for (const [unit, size, until] of [["s", 1000, 120], ["min", 60_000, 120], ["h", 3_600_000, 48]]) {
    if (ms < size * until) return `${Math.round(ms / size)} ${unit}`;
  }
  return `${Math.round(ms / 86_400_000)} days`;
}

/** Bytes as "12 kB". */
export function bytes(value) {
  for (const [unit, size] of [["GB", 1e9], ["MB", 1e6], ["kB", 1e3]]) {
    if (value >= size) return `${(value / size).toFixed(value < 10 * size ? 1 : 0)} ${unit}`;
  }
  return `${value} B`;
}

/** A moment (ms since 1970) as "14:03:07", or "18 Dec 14:03" if that was half a day ago or more. */
export function moment(ms) {
  if (Date.now() - ms < 43_200_000) return clock(ms);
  return new Date(ms).toLocaleString("en-GB", { day: "numeric", month: "short", hour: "2-digit", minute: "2-digit" });
}

/** Moments (ms since 1970) as the reader's clock shows them. */
export function clock(ms) {
  return new Date(ms).toLocaleTimeString("en-GB");
}
