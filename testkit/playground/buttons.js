// The buttons for the controls that the server offers (see `Control` in protocol.py).

const MAX_LISTED_MESSAGES = 50;

const findControls = (group, ...nodes) =>
  latestUpdate().controls.filter(
    (control) => showsLatestFrame() && control.group === group && deepEqual(control.nodes, nodes),
  );

// Return the control as it is offered now, if it is. Without a `name`, the first one with the label
// is returned.
const findOffer = ({ name, label }) =>
  latestUpdate().controls.find((other) => (name ? other.name === name : other.label === label));

// Play the step of a control. An earlier click may still be pending, so the control is looked up
// again.
function activate(control) {
  enqueue(async () => {
    const offer = findOffer(control);
    if (!isReplayed() || !offer || offer.is_selected) return;
    await appendStep(offer.step);
    showRun();
  });
}

function createButton(control, text = control.label) {
  const button = html("button", { "aria-label": control.name ?? text }, text);
  button.disabled = !showsLatestFrame() || !findOffer(control);
  button.onclick = () => activate(control);
  return button;
}

function createSetting(topic, controls) {
  const buttons = controls.map((control) =>
    populate(createButton(control), { "aria-pressed": Boolean(findOffer(control)?.is_selected) }, []),
  );
  return html("span", { class: "setting" }, html("span", { class: "muted" }, topic), ...buttons);
}

// The toolbar always has the buttons of the initial state, so that they do not move.
function drawToolbar() {
  const initial = (group) => runs[playground].updates[0].controls.filter((control) => control.group === group);
  const topics = [...new Set(initial("setting").map(({ topic }) => topic))];
  const { has_network, can_play } = pageData[playground];
  const messageButtons = [
    createButton({ label: "Deliver" }, "Deliver next"),
    createButton({ label: "Drop" }, "Drop next"),
    createButton({ label: "Deliver all" }),
  ];
  const buttons = [...(has_network ? messageButtons : []), ...initial("cluster").map((control) => createButton(control))];
  if (!can_play) buttons[0]?.classList.add("primary");
  const settings = topics.map((topic) => createSetting(topic, initial("setting").filter((item) => item.topic === topic)));
  patchChildren(byId("cluster-controls"), [...buttons, ...settings]);
}

// Add each node's buttons to its row, either in the column of their topic or at the end.
function addNodeButtons([headings, ...rows]) {
  const controls = latestUpdate().controls.filter(({ group }) => group === "node");
  const hasTopics = runs[playground].updates[0].controls.some(({ group, topic }) => group === "node" && topic);
  byId("table").classList.toggle("topics", hasTopics);
  if (!hasTopics) headings.append(html("td", {}));
  for (const row of rows) {
    const createButtons = (topic) =>
      controls
        .filter((control) => control.nodes[0] === row.cells[0].textContent && control.topic === topic)
        .map((control) => createButton(control));
    if (!hasTopics) row.append(html("td", { class: "actions" }, ...createButtons("")));
    for (const cell of hasTopics ? [...row.cells].slice(2) : []) {
      cell.replaceChildren(
        html("div", {}, ...cell.childNodes),
        html("div", { class: "actions" }, ...createButtons(cell.dataset.column)),
      );
    }
  }
}

// List the messages, oldest first. Only the oldest one on each link has buttons.
function drawMessages(inFlight) {
  const seenLinks = new Set();
  const items = inFlight.slice(0, MAX_LISTED_MESSAGES).map(({ message: { source, target, kind, detail } }) => {
    const link = `${source} → ${target}`;
    const controls = seenLinks.has(link) ? [] : findControls("message", source, target);
    seenLinks.add(link);
    const text = html("div", { title: detail }, html("b", {}, kind), html("small", { class: "muted" }, link));
    return html("li", {}, text, ...controls.map((control) => createButton(control)));
  });
  byId("message-count").textContent = `Messages in flight: ${inFlight.length}`;
  patchChildren(byId("messages"), items);
}
