// Entry point of the cache dashboard, which shows each node's metrics and cached copies.

import { drawBackups } from "./backups.js";
import { Copies } from "./copies.js";
import { assessHealth, findProblems, unavailableHomes } from "./health.js";
import { drawInvalidations } from "./invalidations.js";
import { NodeMetrics } from "./metrics.js";
import { html, runDashboard } from "./kit.js";

function createPage(session) {
  const copies = new Copies(session);
  const metrics = new NodeMetrics();
  return {
    begin: () => copies.load(),
    event(kind, data) {
      if (kind === "lines") copies.applyChanges(data);
      else {
        metrics.update(data);
        copies.update(data);
      }
    },
    render: () => ({
      node: metrics.me,
      health: assessHealth(metrics.backups, metrics.nodes),
      problems: findProblems(metrics.figures),
      content: html`
        ${metrics.draw()}
        ${copies.draw(metrics.nodes, unavailableHomes(metrics.backups, metrics.nodes), html`
          ${drawBackups(metrics.backups, metrics.nodes)}
          ${drawInvalidations(metrics.figures, metrics.nodes)}`)}`,
    }),
  };
}

runDashboard({ name: "Coherent cache", kinds: ["lines", "nodes"], createPage });
