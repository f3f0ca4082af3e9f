// The charts of requests and denials. Their counters arrive with the `state` events, so they cause no requests.

import { Chart, History } from "./charts.js";
import { html } from "./kit.js";

const REQUESTS = [{ label: "Reads", value: "gets" }, { label: "Writes", value: "writes", color: "c3" }];
const DENIALS = [
  { label: "Forbidden", value: "forbidden", color: "bad" },
  { label: "Unauthenticated", value: "unauthenticated" },
  { label: "Throttled", value: "throttled", color: "c8" },
];

export class Traffic {
  #history = new History();
  #scope = "";

  /** Record the latest states of the nodes that are reporting. */
  record({ local, peer }) {
    const states = peer ? [local, peer] : [local];
    this.#scope = states.length > 1 ? "Both nodes" : `${local.id} only`;
    this.#history.record(Object.fromEntries(states.map(({ id, counters, clock_ms: clockMs }) => [id, { counters, clockMs }])));
  }

  draw() {
    return html`
      <div class="charts">
        <${Chart} title="Requests" scope=${this.#scope} unit="/s" history=${this.#history} series=${REQUESTS} />
        <${Chart} title="Denials" scope=${this.#scope} unit="/s" history=${this.#history} series=${DENIALS} />
      </div>`;
  }
}
