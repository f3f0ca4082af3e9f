// The charts of a queue's or the cluster's depth and rates.

import { Chart } from "./charts.js";
import { html } from "./kit.js";

const RATES = [
  { label: "Arrivals", value: "arrived" },
  { label: "Acks", value: "acked", color: "c3" },
  { label: "Failures", value: "failed", color: "bad" },
];

/** Return the number of messages in a queue. */
export const depth = (queue) => queue.ready + queue.in_flight + queue.delayed;

/** Both charts. `depths` lists the series of the first one. */
export const Traffic = ({ history, scope, depths }) => html`
  <div class="charts">
    <${Chart} title="Messages" scope=${scope} history=${history} series=${depths} />
    <${Chart} title="Rates" scope=${scope} unit="/s" history=${history} series=${RATES} />
  </div>`;
