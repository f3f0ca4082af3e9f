// The dashboard of the secure store. It requests no stored data until the user enters a token, and
// shows only what that token may see.

import { AuditLog } from "./audit.js";
import { Denials } from "./denials.js";
import { assessHealth } from "./health.js";
import { Keys } from "./keys.js";
import { Frame, Live, Stale, draw, html, redraw } from "./kit.js";
import { Pair } from "./pair.js";
import { Permissions } from "./permissions.js";
import { Traffic } from "./traffic.js";

let me = null; // The response to GET /whoami.
let demoTokens = {}; // Maps each active demo token to its role.

const live = new Live({
  kinds: ["state", "keys", "lines"],
  isPrivate: true,
  begin,
  event(kind, data) {
    if (kind === "state") onState(data);
    else if (kind === "keys") keys.onKeys(data);
    else if (kind === "lines") [audit, denials].forEach((section) => section.onLines(data));
    else if (kind === "rights") begin().catch(() => {}); // A broken stream reports the error.
    redraw();
  },
  changed: redraw,
});
const pair = new Pair();
const keys = new Keys(live);
const permissions = new Permissions(live);
const audit = new AuditLog(live, permissions);
const denials = new Denials(live);
const traffic = new Traffic();

function onState(state) {
  pair.onState(state);
  if (state.id === me.node) traffic.record(pair.statuses(me.node));
  if (me.may_see.audit) denials.onState(state);
}

/** Reload everything after the token or a policy has changed, and drop data that may no longer be visible. */
async function begin() {
  keys.hideValues();
  const identity = await live.request("whoami");
  if (identity.name !== me?.name || !identity.may_see.audit) audit.clear();
  denials.clear();
  me = identity;
  await Promise.all([keys.load(), permissions.load(me)]);
  redraw();
}

async function loadDemoTokens() {
  demoTokens = await live.request("demo_tokens");
  redraw();
}

function demoTokenHint() {
  const entries = Object.entries(demoTokens);
  return entries.length > 0 && html`
    <p class="demo-tokens">This node accepts the demo tokens${" "}
      ${entries.map(([token, role], index) => html`${index > 0 && " and "}<code>${token}</code> (${role})`)}.</p>`;
}

draw(() => {
  const { local, peer } = pair.statuses(me?.node);
  const { isReady } = live.readiness;
  const isCutOff = local?.role === "replica" && local.link === "down";
  const lastContactMs = local?.last_contact_ms_ago ? local.at - local.last_contact_ms_ago : undefined;
  return html`
    <${Frame} name="Secure key-value store" node=${me?.node} live=${live} health=${local && assessHealth(local, peer, isReady)}>
      ${me && html`
        ${pair.draw(me.node)}
        ${traffic.draw()}
        ${me.may_see.audit && denials.draw()}
        <${Stale} when=${isCutOff} since=${lastContactMs} reason="this replica is disconnected from the primary">
          <div class="columns">
            ${keys.draw(me)}
            ${permissions.draw(me)}
          </div>
        <//>
        ${audit.draw(me)}`}
    <//>
    ${live.state === "token" && demoTokenHint()}`;
});
loadDemoTokens().catch((error) => console.warn("cannot load the demo tokens:", error));
