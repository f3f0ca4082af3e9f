// The dashboard of the secure store. It requests no stored data until the user enters a token, and
// shows only what that token may see.

import { AuditLog } from "./audit.js";
import { Denials } from "./denials.js";
import { assessHealth } from "./health.js";
import { Keys } from "./keys.js";
import { Stale, html, ignoreLostConnection, redraw, runDashboard, sendRequest } from "./kit.js";
import { Pair } from "./pair.js";
import { Permissions } from "./permissions.js";
import { Traffic } from "./traffic.js";

const RETRY_MS = 2000;

class StorePage {
  #session;
  #me = null; // The response to GET /whoami.
  #pair = new Pair();
  #traffic = new Traffic();
  #keys;
  #permissions;
  #audit;
  #denials;

  constructor(session) {
    this.#session = session;
    this.#keys = new Keys(session);
    this.#permissions = new Permissions(session);
    this.#audit = new AuditLog(session, this.#permissions);
    this.#denials = new Denials(session);
  }

  /** Reload everything, and drop the data that the token may no longer see, for example after a change of a policy. */
  async begin() {
    this.#keys.hideValues();
    const me = await this.#session.request("whoami");
    this.#session.setExpiry(me.expires_ms);
    if (!me.may_see.audit) this.#audit.clear();
    this.#denials.clear();
    this.#me = me;
    await Promise.all([this.#keys.load(), this.#permissions.load(me)]);
  }

  event(kind, data) {
    if (kind === "state") this.#onState(data);
    else if (kind === "keys") this.#keys.onKeys(data);
    else if (kind === "lines") [this.#audit, this.#denials].forEach((section) => section.onLines(data));
    else if (kind === "rights") ignoreLostConnection(this.begin());
  }

  #onState(state) {
    this.#pair.onState(state);
    if (state.id === this.#me.node) this.#traffic.record(this.#pair.statuses(state.id));
    if (this.#me.may_see.audit) this.#denials.onState(state);
  }

  render() {
    const me = this.#me;
    const { local, peer } = this.#pair.statuses(me.node);
    const isCutOff = local?.role === "replica" && local.link === "down";
    const lastContactMs = local?.last_contact_ms_ago ? local.at - local.last_contact_ms_ago : undefined;
    const content = html`
      ${this.#pair.draw(me.node)}
      ${this.#traffic.draw()}
      ${me.may_see.audit && this.#denials.draw()}
      <${Stale} when=${isCutOff} since=${lastContactMs} reason="this replica is disconnected from the primary">
        <div class="columns">
          ${this.#keys.draw(me)}
          ${this.#permissions.draw(me)}
        </div>
      <//>
      ${this.#audit.draw(me)}`;
    return { node: me.node, health: local && assessHealth(local, peer, this.#session.readiness.isReady), content };
  }
}

let demoTokens = []; // Each active demo token and its role. They are public, so they belong to no session.

async function loadDemoTokens() {
  try {
    demoTokens = Object.entries(await sendRequest("demo_tokens"));
    redraw();
  } catch {
    setTimeout(loadDemoTokens, RETRY_MS); // The banner shows why the node is not ready.
  }
}

const tokenHint = () => demoTokens.length > 0 && html`
  <p>This node accepts the demo tokens${" "}
    ${demoTokens.map(([token, role], index) => html`${index > 0 && " and "}<code>${token}</code> (${role})`)}.</p>`;

runDashboard({
  name: "Secure key-value store", kinds: ["state", "keys", "lines"], isPrivate: true, tokenHint,
  createPage: (session) => new StorePage(session),
});
loadDemoTokens();
