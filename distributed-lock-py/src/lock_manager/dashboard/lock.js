// The lock manager's page: nodes and elections, who waits for whom, locks.

import { waitGraph } from "./graph.js";
import { Bar, Frame, Live, Loader, Spark, Table, askFirst, attempt, clock, count, draw, html, lasting, moment, redraw } from "./kit.js";

const MINUTE = 120; // figures come twice a second
const KEPT = 30; // events shown
const EDGES = 200;
const LIT_MS = 60_000; // a refused deadlock

let nodes = [];
let figures = {};
let locks = { locks: [], matching: 0, at: 0 };
let edges = { edges: [] };
let sought = "";
let opened = null; // { lock_name, holders, waiters, at }
let refused = null; // the last deadlock
let happened = [];
let grants = []; // a second, for the last minute

const live = new Live({
  kinds: ["past", "figures", "leader", "expired", "deadlock", "forced", "lecture"],
  async begin() {
    grants = [];
    figures = {};
    await Promise.all([nodesNow.now(), locksNow.now()]);
  },
  event,
  changed: redraw,
});

const nodesNow = new Loader(async () => {
  nodes = (await live.ask("nodes")).nodes;
  return 900;
});

const locksNow = new Loader(async (isWanted) => {
  const found = await live.ask(`overview?search=${encodeURIComponent(sought)}`);
  const graph = (sought || found.locks.some((lock) => lock.waited_for_by)) && await live.ask(`wait-graph?consistency=stale&most=${EDGES}`);
  const name = opened?.lock_name;
  const one = name && (/^\.\.?$/.test(name) // which browsers take out of a path
    ? found.locks.find((lock) => lock.lock_name === name)
    : await live.ask(`locks/${encodeURIComponent(name)}?consistency=stale`));
  if (isWanted()) {
    locks = { ...found, at: performance.now() };
    edges = graph || { edges: [] };
    if (opened && one?.lock_name === opened.lock_name) opened = { ...one, at: performance.now() };
  }
  return Math.max(450, figures.locks / 10 || 0);
});

function event(kind, data) {
  if (kind === "figures") {
    if (figures.grants !== undefined) grants = [...grants, 2 * (data.grants - figures.grants)].slice(-MINUTE);
    if (data.commands !== figures.commands) locksNow.soon();
    figures = data;
    nodesNow.soon();
  } else if (kind === "past") {
    happened = [];
    for (const each of data.events) tellOf(each.kind, each, each.at_ms);
  } else {
    tellOf(kind, data);
    if (kind === "leader") lead(data);
    if (kind === "deadlock") refused = { ...data, at: Date.now() };
  }
  redraw();
}

/** Show a new leader at once; what the nodes say of themselves follows. */
function lead({ term, leader_id: leader }) {
  for (const { id, status } of nodes) {
    if (!status) continue;
    if (id === leader) Object.assign(status, { state: "LEADER", term });
    else if (status.state === "LEADER") status.state = "FOLLOWER";
  }
  nodesNow.now();
}

// --- what happened -----------------------------------------------------------------------------------

const TOLD = {
  lecture: ({ text }) => text, // votes; and every step, with --log_level=lecture
  leader: ({ leader_id: leader, term }) => (leader ? `${leader} leads term ${term}` : `No leader in term ${term}`),
  expired: ({ lock_name: lock, client_id: client, reason }) =>
    (reason === "lease" ? `The lease of ${client} on ${lock} ended` : `${client} never heard that it got ${lock}: free again`),
  deadlock: ({ cycle, locks: asked }) => `Deadlock refused: ${cycle[0]} asked for ${asked.join(", ")}`,
  forced: ({ lock_name: lock, client_id: client, reason }) => `${lock} was taken from ${client ?? "all holders"} by hand: ${reason}`,
};

function tellOf(kind, data, at = Date.now()) {
  const text = TOLD[kind](data);
  if (happened[0]?.text === text) happened[0].times += 1;
  else happened = [{ text, at, times: 1, bad: kind === "deadlock" || data.leader_id === null }, ...happened].slice(0, KEPT);
}

const Happened = () => html`
  <section aria-labelledby="happened">
    <div class="head"><h2 id="happened">What happened</h2></div>
    ${happened.length === 0 && html`<p class="empty">Nothing since this node was started.</p>`}
    <ol class="events">${happened.map(({ text, at, times, bad }) => html`
      <li key=${at + text}><time class="soft">${moment(at)}</time> <span class=${bad ? "bad" : ""}>${text}${times > 1 && ` (${times} times)`}</span></li>`)}
    </ol>
  </section>`;

// --- nodes -------------------------------------------------------------------------------------------

const ROLES = { LEADER: "Leader", FOLLOWER: "Follower", CANDIDATE: "Candidate" };

function Nodes() {
  const furthest = Math.max(...nodes.map(({ status }) => status?.commit_index ?? 0), 1);
  const leader = nodes.find(({ status }) => status?.state === "LEADER");
  const role = ({ status }) => (status
    ? html`<span class="tag ${status.state === "LEADER" ? "strong" : status.state === "CANDIDATE" ? "warn" : "soft"}">${ROLES[status.state]}</span>`
    : html`<span class="tag bad">Away</span>`);
  const applied = ({ status, error }) => {
    if (!status) return html`<span class="bad">${error}</span>`;
    const behind = furthest - status.applied_index;
    return html`
      <span class="beside">${count(status.applied_index)}<${Bar} value=${status.applied_index} most=${furthest} what="applied ${count(status.applied_index)} of ${count(furthest)}" />
      <span class=${behind > 1000 ? "warn" : "soft"}>${behind > 0 ? `${count(behind)} behind` : "up to date"}</span></span>`;
  };
  return html`
    <section aria-labelledby="nodes">
      <div class="head">
        <h2 id="nodes">Nodes</h2>
        <span role="status" class=${leader ? "soft" : "bad"}>
          ${leader ? `${leader.id} leads term ${leader.status.term}` : nodes.length > 0 && "No leader: nothing is granted until one is elected"}
        </span>
      </div>
      <${Table} label="nodes" rows=${nodes} keyOf=${(node) => node.id} columns=${[
        { title: "Node", cell: (node) => html`<a href="${node.url}/">${node.id}</a>` },
        { title: "Role", cell: role },
        { title: "Term", cell: (node) => node.status?.term, number: true },
        { title: "Applied", cell: applied },
      ]} />
    </section>`;
}

// --- locks -------------------------------------------------------------------------------------------

/** What is left of a lease that had `expires_in_ms` left at `at`. */
function Lease({ hold, at }) {
  if (hold.expires_in_ms == null) return html`<span class="soft">until released</span>`;
  const left = Math.max(0, hold.expires_in_ms - (performance.now() - at));
  const part = left / (hold.ttl_ms ?? hold.expires_in_ms);
  return html`<span class="beside">
    ${hold.ttl_ms && html`<${Bar} value=${left} most=${hold.ttl_ms} what="${lasting(left)} of ${lasting(hold.ttl_ms)} left" tone=${part < 0.2 ? "warn" : ""} />`}
    <span>${lasting(left)} left</span></span>`;
}

async function free(lock, client) {
  const given = await askFirst({
    title: `Free ${lock}?`,
    text: `${client} holds it, and will not be asked. If it still works, two will work at once: only its fencing token then tells them apart.`,
    fields: [{ name: "reason", label: "Why (for the log)", required: true }],
    action: "Free it",
    danger: true,
  });
  if (!given) return;
  const body = { lock_name: lock, client_id: client, reason: given.reason };
  await attempt(
    () => live.ask("admin/force_release?forward=true", { method: "POST", body }),
    ({ count: freed }) => (freed ? `${lock} was taken from ${client}` : `${client} did not hold ${lock} any more`),
  );
  locksNow.now();
}

function open(name) {
  opened = opened?.lock_name === name ? null : { lock_name: name, holders: [], waiters: [], at: 0 };
  redraw();
  locksNow.now();
}

const People = ({ first, all }) => html`${first.join(", ")}${all > first.length && html`<span class="soft"> and ${count(all - first.length)} more</span>`}`;

function Opened({ lock }) {
  const { holders, waiters, at } = lock;
  return html`
    <div class="columns">
      <div><h3>Holders</h3>
        <${Table} label="holders" rows=${holders} keyOf=${(hold) => hold.client_id} empty="Nobody holds it." columns=${[
          { title: "Client", cell: (hold) => hold.client_id, name: true },
          { title: "As", cell: (hold) => (hold.permits ? `${hold.permits} of ${lock.limit}` : hold.lock_type) },
          { title: "Fencing token", cell: (hold) => hold.fencing_token, number: true, spare: true },
          { title: "Lease", cell: (hold) => html`<${Lease} hold=${hold} at=${at} />` },
          { title: "", cell: (hold) => html`<button class="small" onClick=${() => free(lock.lock_name, hold.client_id)}>Free…</button>` },
        ]} />
      </div>
      <div><h3>Waiting, in this order</h3>
        <${Table} label="waiters" rows=${waiters} keyOf=${(waiter) => waiter.position + waiter.client_id} textOf=${(waiter) => waiter.client_id} empty="Nobody waits." columns=${[
          { title: "Client", cell: (waiter) => waiter.client_id, name: true },
          { title: "For", cell: (waiter) => waiter.lock_type },
          { title: "Since", cell: (waiter) => lasting(waiter.waiting_ms), number: true },
        ]} />
      </div>
    </div>`;
}

const Locks = () => html`
  <section aria-labelledby="locks">
    <div class="head">
      <h2 id="locks">Locks</h2>
      <span class="soft">${count(figures.locks ?? locks.matching)} in use, ${count(figures.waiters ?? 0)} ${figures.waiters === 1 ? "client waits" : "clients wait"}</span>
      <span class="right"><span class="soft">${count(grants.at(-1) ?? 0)} granted a second</span><${Spark} values=${grants} what="Locks granted a second" /></span>
    </div>
    <${Table} label="locks" rows=${locks.locks} keyOf=${(lock) => lock.lock_name} total=${locks.matching} empty="No lock is in use."
      search=${(text) => { sought = text; locksNow.now(); }}
      opened=${opened?.lock_name} detail=${() => opened && html`<${Opened} lock=${opened} />`} columns=${[
        { title: "Lock", name: true, cell: ({ lock_name: name }) => html`
          <button class="plain" aria-expanded=${String(opened?.lock_name === name)} onClick=${() => open(name)}>${name}</button>` },
        { title: "Held by", name: true, cell: (lock) => html`<${People} first=${lock.holders.map((hold) => hold.client_id)} all=${lock.held_by} />` },
        { title: "Lease", cell: (lock) => lock.holders[0] && html`<${Lease} hold=${lock.holders[0]} at=${locks.at} />` },
        { title: "Waiting", name: true, cell: (lock) => html`<${People} first=${lock.waiters.map((waiter) => waiter.client_id)} all=${lock.waited_for_by} />` },
      ]} />
  </section>`;

// --- who waits for whom ------------------------------------------------------------------------------

function Waits() {
  const cycle = refused && Date.now() - refused.at < LIT_MS ? refused : null;
  if (edges.edges.length === 0 && !cycle) return null;
  return html`
    <section aria-labelledby="waits">
      <div class="head"><h2 id="waits">Who waits for whom</h2>
        ${edges.truncated && html`<span class="soft">those who have waited longest</span>`}
      </div>
      ${cycle && html`<p class="bad" role="alert">
        Deadlock refused at ${clock(cycle.at)}: ${cycle.cycle[0]} asked for ${cycle.locks.join(", ")}, and would have waited for
        ${" "}${[...cycle.cycle.slice(1), cycle.cycle[0]].join(", who waits for ")}.
      </p>`}
      ${waitGraph(edges.edges, cycle)}
    </section>`;
}

draw(() => html`
  <${Frame} name="Lock manager" node=${nodes[0]?.id} live=${live}>
    <div class="columns"><${Nodes} /><${Happened} /></div>
    <${Waits} />
    <${Locks} />
  <//>`);
