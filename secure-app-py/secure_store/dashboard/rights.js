// Who may do what: roles and patterns against verbs, and who has a token.

import { FIRST, count, html, moment, redraw } from "./kit.js";

const VERBS = ["read", "write", "delete", "list", "audit", "admin"];
const CHANGING = new Set(["put_policy", "create_token", "revoke_token"]);

export class Rights {
  #live;
  #me = null;
  #roles = null; // role -> rules
  #tokens = null; // the first of them
  #total = 0;

  constructor(live) {
    this.#live = live;
  }

  async load(me = this.#me) {
    this.#me = me;
    const { policies, tokens } = me.may_see;
    const [found, holders] = await Promise.all([
      policies ? this.#live.ask("policies") : null,
      tokens ? this.#live.ask(`tokens?limit=${FIRST}`) : null,
    ]);
    this.#roles = found?.roles;
    this.#tokens = holders?.tokens;
    this.#total = holders?.total ?? 0;
    redraw();
  }

  /** Lines of the audit log have come: do they tell of other rights? */
  look(lines) {
    if (lines.some(({ action, outcome }) => CHANGING.has(action) && outcome === "allowed")) this.load().catch(() => {});
  }

  draw({ name, roles, expires_ms: expires }) {
    const mine = new Set(roles);
    return html`
      <section aria-labelledby="rights">
        <div class="head"><h2 id="rights">Who may do what</h2>
          <span class="soft">You are ${name}${roles.length > 0 && `, as ${roles.join(" and ")}`}${expires && `, until ${moment(expires)}`}</span></div>
        ${this.#roles
          ? html`<div class="scroll"><table class="rights" aria-labelledby="rights">
              <thead><tr><th scope="col">Role</th><th scope="col">Keys</th>${VERBS.map((verb) => html`<th scope="col">${verb}</th>`)}</tr></thead>
              <tbody>${Object.entries(this.#roles).sort(([a], [b]) => (a < b ? -1 : 1)).map(([role, rules]) => this.#role(role, rules, mine.has(role)))}</tbody>
            </table></div>
            <p class="more">What no rule allows is denied. Of several, the one with the most exact keys decides.</p>`
          : html`<p class="empty">This token may not see the policies.</p>`}
        ${this.#tokens?.length > 0 && html`
          <h3>Tokens</h3>
          <div class="scroll"><table aria-label="Tokens">
            <thead><tr><th scope="col">Name</th><th scope="col">Roles</th><th scope="col">Until</th></tr></thead>
            <tbody>${this.#tokens.map((token) => html`
              <tr key=${token.accessor}><td class="name">${token.name || token.accessor}</td><td>${token.roles.join(", ")}</td>
                <td>${token.expires_ms ? moment(token.expires_ms) : "it is revoked"}${token.uses_left !== null && `, ${count(token.uses_left)} uses left`}</td></tr>`)}</tbody>
          </table></div>
          ${this.#total > FIRST && html`<p class="more">The first ${FIRST} of ${count(this.#total)}.</p>`}`}
      </section>`;
  }

  #role(role, rules, isMine) {
    const name = html`<th scope="rowgroup" rowspan=${Math.max(1, rules.length)}>${role}${isMine && html` <span class="tag">you</span>`}</th>`;
    if (rules.length === 0) return html`<tr key=${role}>${name}<td colspan=${VERBS.length + 1} class="soft">nothing</td></tr>`;
    return rules.map(({ pattern, verbs, effect = "allow" }, at) => html`
      <tr key="${role} ${at}">
        ${at === 0 && name}
        <td class="name mono">${pattern}</td>
        ${VERBS.map((verb) => html`<td>${verbs.includes(verb) && html`<span class=${effect === "allow" ? "good" : "bad"} role="img" aria-label="${effect} ${verb}">${effect === "allow" ? "✓" : "✕"}</span>`}</td>`)}
      </tr>`);
  }
}
