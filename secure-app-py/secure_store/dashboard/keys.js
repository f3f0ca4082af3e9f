// The keys section: the keys that the token may list, and the history of the selected key.
// A value is fetched only when the user reveals or edits it.

import { createSecret, deleteSecret, editSecret } from "./editor.js";
import { MAX_ROWS, formatDuration, formatJson, formatTimestamp, html, ignoreLostConnection, isJson, redraw } from "./kit.js";

const SEARCH_DEBOUNCE_MS = 200;
const ACTIONS = { write: "edit", delete: "delete" }; // The name on the page for each verb.

export class Keys {
  #session;
  #names = [];
  #isLoaded = false;
  #hasMore = false;
  #prefix = "";
  #loadId = 0;
  #debounceTimer = 0;
  #opened = null; // {key, verbs, versions, revealed, error}. `revealed` maps `identify(entry)` to JSON text.

  constructor(session) {
    this.#session = session;
  }

  /** Hide all revealed values. */
  hideValues() {
    if (this.#opened) this.#opened.revealed = new Map();
  }

  async load() {
    const loadId = ++this.#loadId;
    const names = [];
    let after = "";
    // The server may end a page early after many deleted or hidden keys.
    while (after !== null && names.length < MAX_ROWS) {
      const page = await this.#session.request(`list?${new URLSearchParams({ limit: MAX_ROWS - names.length, prefix: this.#prefix, after })}`);
      if (loadId !== this.#loadId) return; // A newer load has superseded this one.
      names.push(...page.keys);
      after = page.next;
    }
    this.#names = names;
    this.#isLoaded = true;
    this.#hasMore = after !== null;
    if (this.#opened && !names.includes(this.#opened.key)) this.#opened = null;
    if (this.#opened) this.#loadHistory(this.#opened); // The token's permissions may have changed.
    redraw();
  }

  /** Handle a `keys` event, which reports written and deleted keys. */
  onKeys({ there: existsByKey, more }) {
    for (const [key, exists] of Object.entries(existsByKey)) {
      if (key === this.#opened?.key) this.#loadHistory(this.#opened);
      const isShown = key.startsWith(this.#prefix) && (!this.#hasMore || key <= this.#names.at(-1));
      if (exists && isShown && !this.#names.includes(key)) {
        const names = [...this.#names, key].sort((a, b) => (a < b ? -1 : 1));
        this.#hasMore ||= names.length > MAX_ROWS;
        this.#names = names.slice(0, MAX_ROWS);
      } else if (!exists) this.#names = this.#names.filter((name) => name !== key);
    }
    // Keys beyond the list take the place of deleted ones.
    if (more || (this.#hasMore && this.#names.length < MAX_ROWS)) ignoreLostConnection(this.load());
  }

  #search(event) {
    this.#prefix = event.target.value;
    clearTimeout(this.#debounceTimer);
    this.#debounceTimer = setTimeout(() => ignoreLostConnection(this.load()), SEARCH_DEBOUNCE_MS);
  }

  #toggleKey(key) {
    this.#opened = this.#opened?.key === key ? null : { key, revealed: new Map() };
    if (this.#opened) this.#loadHistory(this.#opened);
    redraw();
  }

  async #loadHistory(opened) {
    try {
      const query = `key=${encodeURIComponent(opened.key)}`;
      const { verbs } = await this.#session.request(`capabilities?${query}`);
      const mayRead = verbs.includes("read");
      opened.versions = mayRead ? (await this.#session.request(`history?${query}`)).versions.reverse() : undefined;
      opened.error = mayRead ? "" : "This token may not read this key.";
      opened.verbs = verbs;
    } catch (error) {
      opened.error = error.message;
    }
    redraw();
  }

  async #toggleValue(opened, entry) {
    const { key, revealed } = opened; // If the values are hidden meanwhile, the response is stored in a discarded map.
    if (revealed.delete(identify(entry))) return;
    const { value } = await this.#session.request(`get?${new URLSearchParams({ key, version: entry.version })}`, { verbatim: ["value"] });
    revealed.set(identify(entry), value);
  }

  #edit(opened) {
    const [session, current] = [this.#session, opened.versions?.[0]];
    const outdated = () => {
      if (session.state === "lost" || session.readiness.isSilent) return "the page has lost its connection";
      if (session.now() >= (current.expires_ms || Infinity)) return "the secret has expired";
      return (this.#opened !== opened || !opened.verbs.includes("read")) && "the secret is no longer available to this token";
    };
    session.run(() => editSecret(session, opened.key, current, outdated));
  }

  draw({ roles, may_write: mayWrite }) {
    return html`
      <section aria-labelledby="keys">
        <div class="head">
          <h2 id="keys">Keys</h2>
          <div class="right">
            <input type="search" aria-label="Filter keys by prefix" placeholder="Key prefix…" value=${this.#prefix} onInput=${(event) => this.#search(event)} />
            ${mayWrite && html`<button onClick=${() => createSecret(this.#session, this.#prefix)}>New secret</button>`}
          </div>
        </div>
        ${!mayWrite && html`<p class="soft">This token may not create or edit keys, because its policies do not allow writing.</p>`}
        ${this.#names.length === 0
          ? html`<p class="empty">${!this.#isLoaded ? "Loading…" : this.#prefix ? `No key that this token may list starts with “${this.#prefix}”.` : `There are no keys that this token may list (${roles.join(", ") || "no role"}).`}</p>`
          : html`<table aria-labelledby="keys">
              <thead><tr><th scope="col">Key</th></tr></thead>
              <tbody>${this.#names.map((key) => this.#row(key))}</tbody>
            </table>`}
        ${this.#hasMore && html`<p class="more">Showing the first ${MAX_ROWS} keys. Enter a prefix to find others.</p>`}
      </section>`;
  }

  #row(key) {
    const isOpen = this.#opened?.key === key;
    return html`
      <tr key=${key} class=${isOpen ? "opened" : ""}>
        <td class="name"><button class="plain" aria-expanded=${isOpen} onClick=${() => this.#toggleKey(key)}>${key}</button></td>
      </tr>
      ${isOpen && html`<tr key="${key}\n" class="detail"><td>${this.#history(this.#opened)}</td></tr>`}`;
  }

  #history(opened) {
    const { key, verbs, versions, error } = opened;
    const session = this.#session;
    // Without a connection, the page would not learn that the token or a value has ended.
    if (session.state !== "live" || session.readiness.isSilent) this.hideValues();
    const missingActions = Object.keys(ACTIONS).filter((verb) => verbs && !verbs.includes(verb)).map((verb) => ACTIONS[verb]);
    return html`
      <div class="actions">
        ${verbs?.includes("write") && html`<button class="small" aria-label="Edit ${key}" onClick=${() => this.#edit(opened)}>Edit</button>`}
        ${verbs?.includes("delete") && html`<button class="small" aria-label="Delete ${key}" onClick=${() => deleteSecret(session, key, versions?.[0])}>Delete</button>`}
      </div>
      ${missingActions.length > 0 && html`<p class="soft">This token may not ${missingActions.join(" or ")} this key.</p>`}
      ${error && html`<p class="bad" role="alert">${error}</p>`}
      ${versions && html`
        <table aria-label="History of ${key}">
          <thead><tr><th scope="col">Version</th><th scope="col">Written</th><th scope="col">Value</th></tr></thead>
          <tbody>${versions.map((entry) => html`
            <tr key=${identify(entry)}><td>${entry.version}</td><td>${formatTimestamp(entry.created_ms)}</td><td>${this.#value(opened, entry)}</td></tr>`)}
          </tbody>
        </table>`}`;
  }

  #value(opened, entry) {
    const remainingMs = (entry.expires_ms || Infinity) - this.#session.now();
    if (!entry.readable || remainingMs <= 0) {
      opened.revealed.delete(identify(entry));
      return html`<span class="soft">${unreadableReason(entry)}</span>`;
    }
    const json = opened.revealed.get(identify(entry));
    const action = json ? "Hide" : "Show";
    return html`
      <button class="small" aria-expanded=${Boolean(json)} aria-label="${action} version ${entry.version}"
        onClick=${() => this.#session.run(() => this.#toggleValue(opened, entry))}>${action}</button>
      ${remainingMs < Infinity && html`${" "}<span class="soft">expires in ${formatDuration(remainingMs)}</span>`}
      ${json && renderValue(json)}`;
  }
}

/** Return the identity of a history entry. Version numbers start again after a key was destroyed. */
const identify = ({ version, created_ms: createdMs }) => `${version} ${createdMs}`;

/** Render a value as it should be copied. Label text that looks like JSON, such as a number. */
function renderValue(json) {
  const value = JSON.parse(json);
  const isText = typeof value === "string" && value.trim() !== ""; // Blank text needs its quotes.
  return html`<pre>${isText ? value : formatJson(json)}</pre>
    ${isText && isJson(value) && html`<span class="soft">Stored as text</span>`}`;
}

function unreadableReason({ destroyed, deleted_ms: deleted }) {
  if (destroyed) return "destroyed";
  return deleted ? `deleted ${formatTimestamp(deleted)}` : "expired";
}
