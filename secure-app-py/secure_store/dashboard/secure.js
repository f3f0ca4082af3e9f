// The dashboard of the secure store. It sends no API request until the user enters a token, and
// shows only what that token may see.

import { AuditLog } from "./audit.js";
import { Keys } from "./keys.js";
import { Frame, Live, draw, html, redraw } from "./kit.js";
import { Pair } from "./pair.js";
import { Permissions } from "./permissions.js";

let me = null; // The response to GET /whoami.

const live = new Live({
  kinds: ["state", "keys", "lines"],
  isPrivate: true,
  begin,
  event(kind, data) {
    if (kind === "state") pair.onState(data);
    else if (kind === "keys") keys.onKeys(data);
    else if (kind === "lines") audit.onLines(data);
    else if (kind === "rights") begin().catch(() => {}); // A broken stream reports the error.
    redraw();
  },
  changed: redraw,
});
const pair = new Pair();
const keys = new Keys(live);
const permissions = new Permissions(live);
const audit = new AuditLog(live, permissions);

/** Reload everything after the token or a policy has changed, and drop data that may no longer be visible. */
async function begin() {
  keys.hideValues();
  const identity = await live.request("whoami");
  if (identity.name !== me?.name || !identity.may_see.audit) audit.clear();
  me = identity;
  await Promise.all([keys.load(), permissions.load(me)]);
  redraw();
}

draw(() => html`
  <${Frame} name="Secure key-value store" node=${me?.node} live=${live}>
    ${me && html`
      ${pair.draw(me.node)}
      <div class="columns">
        ${keys.draw(me)}
        ${permissions.draw(me)}
      </div>
      ${audit.draw(me)}`}
  <//>`);
