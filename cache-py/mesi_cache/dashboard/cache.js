// Entry point of the cache dashboard, which shows each node's metrics and cached copies.

import { drawBackups } from "./backups.js";
import { Copies } from "./copies.js";
import { assessHealth, findProblems, unavailableHomes } from "./health.js";
import { NodeMetrics } from "./metrics.js";
import { Frame, Live, draw, html, redraw } from "./kit.js";

const live = new Live({
  kinds: ["lines", "nodes"],
  begin: () => copies.load(),
  event(kind, data) {
    if (kind === "lines") copies.applyChanges(data);
    else {
      metrics.update(data);
      copies.updateMembers(data);
    }
    redraw();
  },
  changed: redraw,
});
const copies = new Copies(live);
const metrics = new NodeMetrics();

draw(() => html`
  <${Frame} name="Coherent cache" node=${metrics.me} live=${live} health=${assessHealth(metrics.backups, metrics.nodes)} problems=${findProblems(metrics.figures)}>
    ${metrics.draw()}
    ${copies.draw(metrics.nodes, unavailableHomes(metrics.backups, metrics.nodes), drawBackups(metrics.backups, metrics.nodes))}
  <//>`);
