// The cluster's latest invalidations. Each home reports those of its own keys in every `nodes` event.

import { formatTimestamp, html } from "./kit.js";

const MAX_INVALIDATIONS = 12; // Each home reports as many, so the merged list has no gaps.
const CAUSES = { write: "a write", delete: "a delete", rejected_write: "a rejected write", read: "a read" };

/** Render the list. `figures` maps each node's ID to its latest report. */
export function drawInvalidations(figures, nodes) {
  const invalidations = nodes.flatMap(({ id }) => figures[id]?.invalidations ?? []).sort((a, b) => b.at_ms - a.at_ms);
  const missingIds = nodes.map(({ id }) => id).filter((id) => !figures[id]?.invalidations);
  return html`
    <section aria-labelledby="invalidations">
      <h2 id="invalidations">Latest invalidations</h2>
      ${invalidations.length === 0
        ? html`<p class="soft">None reported. A write invalidates the copies on other nodes.</p>`
        : html`<ol class="invalidations">${invalidations.slice(0, MAX_INVALIDATIONS).map((invalidation) => html`
            <li><time class="soft">${formatTimestamp(invalidation.at_ms)}</time> <span>${describe(invalidation)}</span></li>`)}</ol>`}
      ${missingIds.length > 0 && html`<p class="soft">The list lacks the keys whose home is ${missingIds.join(" or ")}.</p>`}
    </section>`;
}

function describe({ key, cause, by, holders, version }) {
  const subject = cause === "expiry" ? "the expiry of the value" : `${CAUSES[cause]} on ${by}`;
  return `${key}: ${subject} invalidated ${holders.join(", ")}${cause === "write" ? ` (version\u00a0${version})` : ""}`;
}
