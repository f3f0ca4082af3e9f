// The page of the secure store. Nothing is asked without a token, and nothing is shown that it may not see.

import { AuditLog } from "./audit.js";
import { Keys } from "./keys.js";
import { Frame, Live, draw, html, redraw } from "./kit.js";
import { Pair } from "./pair.js";
import { Rights } from "./rights.js";

let me = null; // GET /whoami

const live = new Live({
  kinds: ["state", "keys", "lines"],
  isPrivate: true,
  begin,
  event(kind, data) {
    if (kind === "state") pair.take(data);
    else if (kind === "keys") keys.follow(data);
    else if (kind === "lines") audit.take(data);
    else if (kind === "rights") begin().catch(() => {}); // the stream breaks as well, and says so
    redraw();
  },
  changed: redraw,
});
const pair = new Pair();
const keys = new Keys(live);
const rights = new Rights(live);
const audit = new AuditLog(live, rights);

/** Another token, or other policies: what was shown before may be no business of who looks now. */
async function begin() {
  keys.hide();
  const now = await live.ask("whoami");
  if (now.name !== me?.name || !now.may_see.audit) audit.clear();
  me = now;
  await Promise.all([keys.load(), rights.load(me)]);
  redraw();
}

draw(() => html`
  <${Frame} name="Secure key-value store" node=${me?.node} live=${live}>
    ${me && html`
      ${pair.draw(me.node)}
      <div class="columns">
        ${keys.draw(me)}
        ${rights.draw(me)}
      </div>
      ${audit.draw(me)}`}
  <//>`);
