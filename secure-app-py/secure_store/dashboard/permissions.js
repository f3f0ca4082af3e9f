// The permissions section: the rules of each role, and the list of tokens.

import { MAX_ROWS, formatNumber, formatTimestamp, html, ignoreLostConnection, redraw } from "./kit.js";

const VERBS = ["read", "write", "delete", "destroy", "list", "audit", "admin"];
const PERMISSION_ACTIONS = new Set([
  "put_policy", "create_token", "create_child_token", "login", "renew_self", "renew_token", "revoke_self", "revoke_token", "adopt_tokens", "delete_approle",
  "delete_jwt_role", "disable_auth",
]);

export class Permissions {
  #session;
  #me = null;
  #roles = null; // Maps a role to its rules.
  #tokens = null; // The first page of tokens.
  #total = 0;

  constructor(session) {
    this.#session = session;
  }

  async load(me = this.#me) {
    this.#me = me;
    const { policies, tokens } = me.may_see;
    const [policyResponse, tokenResponse] = await Promise.all([
      policies ? this.#session.request("policies") : null,
      tokens ? this.#session.request(`tokens?limit=${MAX_ROWS}`) : null,
    ]);
    this.#roles = policyResponse?.roles;
    this.#tokens = tokenResponse?.tokens;
    this.#total = tokenResponse?.total ?? 0;
    redraw();
  }

  /** Reload if any of these audit entries reports a change of policies or tokens. */
  onAuditEntries(lines) {
    if (lines.some(({ action, outcome }) => PERMISSION_ACTIONS.has(action.replace(/^vault\//, "")) && outcome === "allowed")) ignoreLostConnection(this.load());
  }

  draw({ name, roles, expires_ms: expires, may_see: maySee }) {
    const ownRoles = new Set(roles);
    return html`
      <section aria-labelledby="permissions">
        <div class="head"><h2 id="permissions">Permissions</h2>
          <span class="soft">Signed in as ${name}${roles.length > 0 && ` (${roles.join(", ")})`}${expires && `, expires ${formatTimestamp(expires)}`}</span></div>
        ${this.#roles
          ? html`<div class="scroll"><table class="permissions" aria-labelledby="permissions">
              <thead><tr><th scope="col">Role</th><th scope="col">Keys</th>${VERBS.map((verb) => html`<th scope="col">${verb}</th>`)}</tr></thead>
              <tbody>${Object.entries(this.#roles).sort(([a], [b]) => (a < b ? -1 : 1)).map(([role, rules]) => this.#role(role, rules, ownRoles.has(role)))}</tbody>
            </table></div>
            <p class="more">Access is denied by default. The rule with the most specific pattern decides.</p>`
          : html`<p class="empty">This token may not see the policies.</p>`}
        ${!maySee.tokens && html`<p class="soft">This token may not list the other tokens.</p>`}
        ${this.#tokens?.length > 0 && html`
          <h3>Tokens</h3>
          <div class="scroll"><table aria-label="Tokens">
            <thead><tr><th scope="col">Name</th><th scope="col">Roles</th><th scope="col">Expires</th></tr></thead>
            <tbody>${this.#tokens.map((token) => html`
              <tr key=${token.accessor}><td class="name">${token.name || token.accessor}</td><td>${token.roles.join(", ")}</td>
                <td>${token.ended ? "ended with its static token" : token.expires_ms ? formatTimestamp(token.expires_ms) : "never"}${token.uses_left !== null && `, ${formatNumber(token.uses_left)} uses left`}</td></tr>`)}</tbody>
          </table></div>
          ${this.#total > MAX_ROWS && html`<p class="more">Showing the first ${MAX_ROWS} of ${formatNumber(this.#total)} tokens. <code>secure-store token list</code> prints all of them.</p>`}`}
      </section>`;
  }

  #role(role, rules, isOwnRole) {
    const name = html`<th scope="rowgroup" rowspan=${Math.max(1, rules.length)}>${role}${isOwnRole && html` <span class="tag">you</span>`}</th>`;
    if (rules.length === 0) return html`<tr key=${role}>${name}<td colspan=${VERBS.length + 1} class="soft">no rules</td></tr>`;
    return withImpliedDestroy(rules).map(({ pattern, verbs, effect = "allow" }, index) => html`
      <tr key="${role} ${index}">
        ${index === 0 && name}
        <td class="name mono">${pattern}</td>
        ${VERBS.map((verb) => html`<td>${verbs.includes(verb) && html`<span class=${effect === "allow" ? "good" : "bad"} role="img" aria-label="${effect} ${verb}">${effect === "allow" ? "✓" : "✕"}</span>`}</td>`)}
      </tr>`);
  }
}

/** Add `destroy` to the rules that deny `delete`. See `effective_rules` in core/access/policy.py. */
function withImpliedDestroy(rules) {
  return rules.map((rule) => {
    const isImplied = rule.effect === "deny" && rule.verbs.includes("delete");
    return isImplied ? { ...rule, verbs: [...rule.verbs, "destroy"] } : rule;
  });
}
