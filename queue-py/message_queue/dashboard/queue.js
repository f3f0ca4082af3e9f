// The queue's page: the ring, all queues, and one queue laid open (its name stands behind the # of the address).

import { FIRST, Frame, Live, Loader, Spark, Table, askFirst, attempt, bytes, count, draw, focus, html, lasting, many, moment, redraw, typed } from "./kit.js";
import { Ring, colourOf } from "./ring.js";

const HISTORY = 60; // depths kept of a queue
const PEEKED = 20;
const SHORT = 100; // letters of a body that stand in one line
const LONG = 2000; // and that are shown until somebody asks for all
const LOOK_ANEW = 20; // figures, until the ring is looked at though nothing was heard of it

let nodes = []; // what each says of itself
let ring = null;
let queues = { queues: [], matching: 0, messages: 0, at: 0 };
let wanted = { search: "", by: "depth" };
let depths = new Map(); // queue -> its last depths
let lit = null; // the node that is pointed at
let noted = "";
let heard = 0;
let changes = ""; // what the nodes had counted when the queues were last asked for

let name = "";
let one = null; // the opened queue's figures
let missing = ""; // why there are none
let state = "ready";
let messages = [];
let most = PEEKED;
let whole = null; // the id of the message whose body is not cut short

const live = new Live({
  kinds: ["figures", "ring_change", "peer_up", "peer_down"],
  async begin() {
    changes = "";
    await Promise.all([ringNow.now(), nodesNow.now()]);
  },
  event(kind, data) {
    const notes = JSON.stringify(data.replication);
    if (kind !== "figures" || notes !== noted || ++heard % LOOK_ANEW === 0) ringNow.soon();
    if (kind === "figures") noted = notes;
    nodesNow.soon();
    redraw();
  },
  changed: redraw,
});

const ringNow = new Loader(async () => {
  ring = await live.ask("ring");
  return 450;
});

/** Queues are asked for only when some node says that something has happened to its own. */
const nodesNow = new Loader(async () => {
  ({ nodes } = await live.ask("nodes"));
  const counted = nodes.map(({ status }) => [status?.incarnation, status?.owned_partitions, status?.changes]).join();
  const shown = name ? oneNow : queuesNow;
  if (!changes) await shown.now();
  else if (counted !== changes) shown.soon();
  changes = counted;
  const rows = name ? (one ? [one] : []) : queues.queues;
  depths = new Map(rows.map((queue) => [queue.queue, lately(queue).slice(-HISTORY)]));
  return queues.cpu_ms > 10 && !name ? 2900 : 900;
});

const queuesNow = new Loader(async (isWanted) => {
  const idle = ring?.nodes.filter((node) => !node.owned).map((node) => node.id ?? node.addr) ?? [];
  const found = await live.ask(`overview?${new URLSearchParams(wanted)}`);
  if (isWanted()) {
    for (const node of idle) delete found.missing?.[node]; // who leads nothing has no queues to miss
    queues = { ...found, at: performance.now() };
    // A rate falls, and a slow node answers, without any news.
    if (found.queues.some((queue) => queue.stored_per_s) || Object.keys(found.missing).length) queuesNow.soon();
  }
  return Math.max(900, 300 * found.cpu_ms); // 0.3 % of a core: the rest is for sending it, and for the nodes
});

const oneNow = new Loader(async (isWanted) => {
  if (!name) return 0; // it was closed since
  try {
    const found = await live.ask(path(name));
    const peek = state === "dead" ? path(found.settings.dead_letter, `/peek?max=${most}`) : path(name, `/peek?max=${most}&state=${state}`);
    const seen = await live.ask(peek, { verbatim: "body" });
    if (isWanted()) {
      one = { ...found, at: performance.now() };
      messages = seen.messages.map((message) => ({ ...message, body: readable(message.body) }));
    }
  } catch (error) {
    if (!error.status) throw error;
    if (error.status === 503) oneNow.soon(); // its partition changes hands
    // (Browsers take "." and ".." out of a path, however they are written.)
    if (isWanted()) [one, messages, missing] = [null, [], /^\.\.?$/.test(name) ? "A browser cannot ask for a queue of this name" : error.message];
  }
  return Math.max(450, messages.reduce((sum, { body }) => sum + body.length, 0) / 200); // large bodies seldom
});

const path = (queue, rest = "") => `queues/${encodeURIComponent(queue)}${rest}`;
const depth = (queue) => queue.ready + queue.in_flight + queue.delayed;
const lately = (queue) => [...(depths.get(queue.queue) ?? []), depth(queue)];
const age = (queue, at) => (queue.oldest_age_ms === null ? "" : lasting(queue.oldest_age_ms + performance.now() - at));
const nameOf = (addr) => ring?.nodes.find((node) => node.addr === addr)?.id ?? addr;

function open() {
  name = location.hash.slice(1);
  try {
    name = decodeURIComponent(name);
  } catch {
    // typed by hand, as in #50%
  }
  [one, missing, state, messages, most] = [null, "", "ready", [], PEEKED];
  if (live.state === "live") (name ? oneNow : queuesNow).now();
  scrollTo(0, 0);
  redraw();
}
addEventListener("hashchange", open);

// --- the ring ----------------------------------------------------------------------------------------

function RingAndNodes() {
  if (!ring) return null;
  const status = new Map(nodes.map((node) => [node.id, node]));
  const says = (node) => {
    const { error } = status.get(node.id ?? node.addr) ?? {};
    if (error) return html`<span class="tag bad">Away</span> <span class="bad">${error}</span>`;
    return html`<span class="tag soft">${{ member: "Member", joining: "Joining", leaving: "Leaving" }[node.state]}</span>`;
  };
  const { change } = ring;
  const copies = Math.min(ring.replication_factor, ring.nodes.length);
  const orphans = ring.partitions.filter((partition) => !partition.owner).length;
  return html`
    <section aria-labelledby="ring">
      <div class="head"><h2 id="ring">Ring</h2>
        <span role="status" class=${orphans ? "bad" : "soft"}>
          ${change
            ? `${nameOf(change.addr)} ${change.kind === "join" ? "joins" : "leaves"}: ${change.moved} of ${change.partitions} partitions have moved`
            : orphans ? `${orphans} partitions have no leader: their queues wait` : `${copies} ${copies === 1 ? "copy" : "copies"} of each partition`}
        </span>
      </div>
      <div class="ring-and-nodes">
        <${Ring} ring=${ring} lit=${lit} />
        <${Table} label="nodes" rows=${ring.nodes} keyOf=${(node) => node.addr} columns=${[
          { title: "Node", cell: (node) => html`
            <span onMouseEnter=${() => { lit = node.addr; redraw(); }} onMouseLeave=${() => { lit = null; redraw(); }}>
              <span class="swatch" style=${{ background: colourOf(node.position) }}></span><a href="${location.protocol}//${node.addr}/">${node.id ?? node.addr}</a>
            </span>` },
          { title: "Leads", cell: (node) => many(node.owned, "partition") },
          { title: "State", cell: says },
        ]} />
      </div>
    </section>`;
}

// --- all queues --------------------------------------------------------------------------------------

const by = (order, title, more) => ({
  title, sorted: wanted.by === order, ...more,
  sort: () => { wanted = { ...wanted, by: order }; queuesNow.now(); },
});

const Queues = () => html`
  <section aria-labelledby="queues">
    <div class="head"><h2 id="queues">Queues</h2>
      <span class="soft">${many(queues.messages, "message")} in ${many(queues.matching, "queue")}</span>
      <span class="right"><button onClick=${() => send("")}>Send a message…</button></span>
    </div>
    ${Object.entries(queues.missing ?? {}).map(([node, why]) => html`<p class="warn">The queues of ${node} are missing: ${why}</p>`)}
    <${Table} label="queues" rows=${queues.queues} keyOf=${(queue) => queue.queue} total=${queues.matching} empty="There is no queue yet: the first message makes one."
      search=${(search) => { wanted = { ...wanted, search }; queuesNow.now(); }} columns=${[
        by("name", "Queue", { name: true, cell: ({ queue }) => html`<a href="#${encodeURIComponent(queue)}">${queue}</a>${queue.endsWith(".dead") && html` <span class="tag warn">dead letters</span>`}` }),
        by("depth", "Messages", { number: true, cell: (queue) => count(depth(queue)) }),
        { title: "Ready", number: true, spare: true, cell: (queue) => count(queue.ready) },
        { title: "In flight", number: true, spare: true, cell: (queue) => count(queue.in_flight) },
        { title: "Delayed", number: true, spare: true, cell: (queue) => count(queue.delayed) },
        by("age", "Oldest", { number: true, cell: (queue) => age(queue, queues.at) }),
        by("rate", "Stored a second", { number: true, cell: (queue) => (queue.stored_per_s === null ? "" : count(queue.stored_per_s)) }),
        { title: "Lately", spare: true, cell: (queue) => html`<${Spark} values=${lately(queue)} what="Messages in ${queue.queue}" />` },
      ]} />
  </section>`;

// --- one queue ---------------------------------------------------------------------------------------

async function send(queue) {
  const given = await askFirst({
    title: queue ? `Send a message to ${queue}` : "Send a message",
    fields: [
      ...(queue ? [] : [{ name: "queue", label: "Queue", required: true }]),
      { name: "body", label: "Body", lines: true, required: true, hint: "JSON; anything else is sent as text." },
      { name: "delay", label: "Deliver it after so many seconds", type: "number", value: "0" },
    ],
    action: "Send",
  });
  if (!given) return;
  const body = { queue: queue || given.queue, body: typed(given.body), delay_ms: Math.round(1000 * given.delay) };
  await attempt(() => live.ask("produce", { method: "POST", body }), ({ id }) => `Stored in ${body.queue} as ${id}`);
  (name ? oneNow : queuesNow).now();
}

async function purge() {
  const sure = await askFirst({
    title: `Purge ${name}?`,
    text: `All its messages end, ${count(depth(one))} at the moment: also those that consumers work on, and those that are delayed.`,
    action: "Purge it",
    danger: true,
  });
  if (!sure) return;
  await attempt(() => live.ask(path(name, "/messages"), { method: "DELETE" }), ({ messages: ended }) => `${many(ended, "message")} of ${name} ended`);
  oneNow.now();
}

/** Whether dead letters lie here: those of other queues. */
const isGrave = () => messages.some((message) => message.source_id);

async function redrive() {
  const there = isGrave() && state !== "dead" ? "where they came from" : `to ${name}`;
  const sure = await askFirst({
    title: `Send the dead letters back ${there}?`,
    text: `${many(one.dead || one.ready, "message")} will be delivered anew, with all their attempts. What killed them should be mended.`,
    action: "Send them back",
  });
  if (!sure) return;
  await attempt(
    () => live.ask(path(name, "/redrive"), { method: "POST" }),
    ({ messages: back, remaining }) => `${many(back, "dead letter")} went back ${there}${remaining ? `; ${count(remaining)} follow` : ""}`,
  );
  oneNow.now();
}

const Figure = ({ label, children }) => html`<div><dt>${label}</dt><dd class="figure">${children}</dd></div>`;

function One() {
  const copies = one?.replicas.filter((addr) => addr !== one.owner).map(nameOf).join(", ");
  const head = html`
    <p><a href="#">All queues</a></p>
    <div class="head one"><h2 tabindex="-1" ref=${focus}>${name}</h2>
      <span class="soft">${one && `partition ${one.partition}, led by ${nameOf(one.owner)}; ${copies ? `copies at ${copies}` : "no other copy"}`}</span>
      <span class="right">
        <button onClick=${() => send(name)}>Send…</button>
        <button disabled=${!one?.dead && !isGrave()} onClick=${redrive}>Redrive…</button>
        <button disabled=${!one || !depth(one)} onClick=${purge}>Purge…</button>
      </span>
    </div>`;
  if (!one) return html`<section>${head}${missing && html`<p class="bad" role="alert">${missing}</p>`}</section>`;
  const states = { ready: ["Ready", one.ready], in_flight: ["In flight", one.in_flight], delayed: ["Delayed", one.delayed] };
  if (one.settings.dead_letter) states.dead = ["Dead letters", one.dead];
  const choose = (each) => { [state, messages, most] = [each, [], PEEKED]; oneNow.now(); redraw(); };
  return html`
    <section>${head}
      <dl class="figures">
        <${Figure} label="Oldest">${age(one, one.at) || "none"}<//>
        <${Figure} label="Size">${bytes(one.bytes)}<//>
        <${Figure} label="Consumers that wait">${count(one.waiting_consumers)}<//>
        <div><dt>Messages lately</dt><dd><${Spark} values=${lately(one)} what="Messages in ${name}" /></dd></div>
      </dl>
      <div class="states" role="group" aria-label="Messages by state">
        ${Object.entries(states).map(([each, [title, held]]) => html`
          <button aria-pressed=${String(each === state)} onClick=${() => choose(each)}>${title} <strong>${count(held)}</strong></button>`)}
      </div>
      <${Messages} held=${states[state][1]} />
    </section>`;
}

function readable(body) {
  if (typeof body === "string") return body;
  const text = JSON.stringify(body);
  return text.length <= SHORT ? text : JSON.stringify(body, null, 2);
}

function Body({ message: { id, body } }) {
  const isCut = body.length > LONG && id !== whole;
  return html`
    <pre class="body">${isCut ? `${body.slice(0, LONG)}…` : body}</pre>
    ${body.length > LONG && html`<button class="plain" onClick=${() => { whole = isCut ? id : null; redraw(); }}>${isCut ? "Show all of it" : "Show less"}</button>`}`;
}

function Reason({ message: { reason, deliveries } }) {
  const often = deliveries === 1 ? "once" : `${count(deliveries)} times`;
  return reason === "max_deliveries" ? `Delivered ${often}, never acknowledged` : `${reason}; delivered ${often}`;
}

const Messages = ({ held }) => html`
  <${Table} label="messages" rows=${messages} keyOf=${(message) => message.id} textOf=${({ body, ...rest }) => body + JSON.stringify(rest)} empty="No such message." columns=${[
    { title: "Body", name: true, cell: (message) => html`<${Body} message=${message} />` },
    ...(isGrave() ? [{ title: "Why it died", name: true, cell: (message) => html`<${Reason} message=${message} />` }] : []),
    { title: "Headers", spare: true, cell: ({ headers }) => Object.entries(headers).map(([key, value]) => html`<div>${key}: ${value}</div>`) },
    { title: "Attempts", number: true, spare: true, cell: (message) => message.attempt },
    { title: "Stored", cell: (message) => moment(Date.parse(message.enqueued_at)) },
    { title: "Id", spare: true, cell: (message) => html`<code>${message.id}</code>` },
  ]} />
  ${held > messages.length && messages.length === most && html`
    <p class="more">The first ${messages.length} of ${count(held)}. ${most < FIRST && html`<button class="plain" onClick=${() => { most = FIRST; oneNow.now(); }}>Show more</button>`}</p>`}`;

open();
draw(() => html`
  <${Frame} name="Message queue" node=${nodes[0]?.id} live=${live}>
    ${name ? html`<${One} />` : html`<${RingAndNodes} /><${Queues} />`}
  <//>`);
