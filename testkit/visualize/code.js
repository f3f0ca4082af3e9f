// The panel that shows the code of a step (see code_trace.py).

function createTableRow({ name, path, first_line, text }) {
  const place = `${path.split("/").slice(-2).join("/")}:${first_line}`;
  return html("li", {}, html("span", { class: "muted" }, `${place}, ${name}`), html("code", {}, text));
}

// Show a function, and scroll to the part with the most executed lines.
function drawListing(source, executedLines) {
  const lines = source.text.split("\n").map((text, index) => {
    const number = source.first_line + index;
    const attributes = { "data-line": number, style: `--indent: ${text.search(/\S|$/)}ch` };
    return html(executedLines.includes(number) ? "mark" : "span", attributes, `${text}\n`);
  });
  const listing = byId("listing");
  byId("path").textContent = `${source.path}:${source.first_line}`;
  listing.replaceChildren(html("code", {}, ...lines));
  const marks = [...listing.querySelectorAll("mark")];
  const bottom = (mark) => mark.offsetTop + 1.5 * mark.offsetHeight;
  const countVisible = (top) =>
    marks.filter((mark) => mark.offsetTop >= top && bottom(mark) <= top + listing.clientHeight).length;
  const positions = marks.map((mark) => Math.max(0, bottom(mark) - listing.clientHeight));
  listing.scrollTop = positions.reduce((best, top) => (countVisible(top) > countVisible(best) ? top : best), 0);
}

function drawCode(code, sources) {
  byId("no-code").hidden = Boolean(code);
  byId("traced-code").hidden = !code;
  if (!code) return;
  const menu = byId("functions");
  const options = code.executions.map(([key, , depth]) =>
    html("option", {}, "· ".repeat(depth) + sources[key].name),
  );
  menu.replaceChildren(
    html("option", {}, sources[code.executions[code.deciding_index][0]].name),
    html("optgroup", { label: "All functions of this step, in call order" }, ...options),
  );
  menu.onchange = () => {
    const [key, lines] = code.executions[menu.selectedIndex ? menu.selectedIndex - 1 : code.deciding_index];
    drawListing(sources[key], lines);
  };
  menu.selectedIndex = 0;
  byId("function-count").textContent = `of ${options.length} that ran`;
  byId("table-rows").replaceChildren(...code.table_rows.map(createTableRow));
  menu.onchange();
}
