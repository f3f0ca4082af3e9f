// The state of the backups: the current view, and each member's part in it.

import { html } from "./kit.js";

// State -> [CSS class, title, explanation]
const CLUSTER_STATES = {
  in_sync: ["", "In sync", "Every key has a home and a backup."],
  copying: ["warn", "Copying keys", "Some keys are being copied to a new backup, or back to a node that has returned."],
  incomplete: ["bad", "Incomplete", "A node that holds the only copy of some keys is down."],
  unknown: ["bad", "Unknown", "This node holds no lease from a majority, so its view may be outdated."],
  off: ["soft", "Off", "Each key is stored only by its home, and is unavailable while that node is down."],
};
// State -> [CSS class, label]
const MEMBER_STATES = {
  in_sync: ["", "in sync"],
  catching_up: ["warn", "catching up"],
  down: ["bad", "down"],
};

/** Render the `backups` field of a `nodes` event, and the `state` of each of `nodes`. */
export function drawBackups(backups, nodes) {
  if (!backups) return null;
  const [className, title, explanation] = CLUSTER_STATES[backups.state];
  const members = backups.state === "unknown" ? [] : nodes.filter(({ state }) => state);
  return html`
    <section aria-labelledby="backups">
      <div class="head"><h2 id="backups">Backups</h2>${backups.view > 0 && html`<span class="soft">View ${backups.view}</span>`}</div>
      <p><strong class=${className}>${title}.</strong> ${explanation}</p>
      ${members.length > 0 && html`
        <ul class="members">${members.map(({ id, state }) => {
          const [memberClass, label] = MEMBER_STATES[state];
          return html`<li key=${id} class=${memberClass}>${id}: ${label}</li>`;
        })}</ul>`}
    </section>`;
}
