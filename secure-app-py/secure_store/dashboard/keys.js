// The keys section: the keys that the token may list, and the history of the selected key.
// A value is fetched only when the user reveals or edits it.

import { createSecret, deleteSecret, editSecret } from "./editor.js";
import { MAX_ROWS, formatDuration, formatTime, formatTimestamp, html, redraw } from "./kit.js";

const SEARCH_DEBOUNCE_MS = 200;

export class Keys {
  #live;
  #names = [];
  #isLoaded = false;
  #changed = new Map(); // Maps a key to the time of its last observed change.
  #hasMore = false;
  #prefix = "";
  #loadId = 0;
  #debounceTimer = 0;
  #opened = null; // {key, verbs, versions, revealed: version -> rendered value, error}

  constructor(live) {
    this.#live = live;
  }

  /** Hide all revealed values. */
  hideValues() {
    if (this.#opened) this.#opened.revealed = {};
  }

  async load() {
    const loadId = ++this.#loadId;
    const names = [];
    let after = "";
    // The server may end a page early after many deleted or hidden keys.
    while (after !== null && names.length < MAX_ROWS) {
      const page = await this.#live.request(`list?${new URLSearchParams({ limit: MAX_ROWS - names.length, prefix: this.#prefix, after })}`);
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
      if (exists && isShown) this.#changed.set(key, Date.now());
      else this.#changed.delete(key);
      if (exists && isShown && !this.#names.includes(key)) {
        const names = [...this.#names, key].sort((a, b) => (a < b ? -1 : 1));
        this.#hasMore ||= names.length > MAX_ROWS;
        this.#names = names.slice(0, MAX_ROWS);
      } else if (!exists) this.#names = this.#names.filter((name) => name !== key);
    }
    // Keys beyond the list take the place of deleted ones.
    if (more || (this.#hasMore && this.#names.length < MAX_ROWS)) this.load().catch(() => {});
  }

  #search(event) {
    this.#prefix = event.target.value;
    clearTimeout(this.#debounceTimer);
    this.#debounceTimer = setTimeout(() => this.load().catch(() => {}), SEARCH_DEBOUNCE_MS);
  }

  #toggleKey(key) {
    this.#opened = this.#opened?.key === key ? null : { key, verbs: [], revealed: {} };
    if (this.#opened) this.#loadHistory(this.#opened);
    redraw();
  }

  async #loadHistory(opened) {
    try {
      const query = `key=${encodeURIComponent(opened.key)}`;
      const { verbs } = await this.#live.request(`capabilities?${query}`);
      const mayRead = verbs.includes("read");
      opened.versions = mayRead ? (await this.#live.request(`history?${query}`)).versions.reverse() : undefined;
      opened.error = mayRead ? "" : "This token may not read this key.";
      opened.verbs = verbs;
    } catch (error) {
      opened.error = error.message;
    }
    redraw();
  }

  async #toggleValue(opened, version) {
    if (version in opened.revealed) delete opened.revealed[version];
    else {
      try {
        const { value } = await this.#live.request(`get?key=${encodeURIComponent(opened.key)}&version=${version}`, { verbatim: "value" });
        opened.revealed[version] = renderValue(value);
      } catch (error) {
        opened.error = error.message;
      }
    }
    redraw();
  }

  draw({ roles, may_write: mayWrite }) {
    return html`
      <section aria-labelledby="keys">
        <div class="head">
          <h2 id="keys">Keys</h2>
          <div class="right">
            <input type="search" aria-label="Filter keys by prefix" placeholder="Key prefix…" value=${this.#prefix} onInput=${(event) => this.#search(event)} />
            ${mayWrite && html`<button onClick=${() => createSecret(this.#live, this.#prefix)}>New secret</button>`}
          </div>
        </div>
        ${this.#names.length === 0
          ? html`<p class="empty">${!this.#isLoaded ? "Loading…" : this.#prefix ? `No key that this token may list starts with “${this.#prefix}”.` : `There are no keys that this token may list (${roles.join(", ") || "no role"}).`}</p>`
          : html`<table aria-labelledby="keys">
              <thead><tr><th scope="col">Key</th><th scope="col" class="number">Last change seen</th></tr></thead>
              <tbody>${this.#names.map((key) => this.#row(key))}</tbody>
            </table>`}
        ${this.#hasMore && html`<p class="more">Showing the first ${MAX_ROWS} keys. Enter a prefix to find others.</p>`}
      </section>`;
  }

  #row(key) {
    const isOpen = this.#opened?.key === key;
    const at = this.#changed.get(key);
    return html`
      <tr key=${key} class=${isOpen ? "opened" : ""}>
        <td class="name"><button class="plain" aria-expanded=${isOpen} onClick=${() => this.#toggleKey(key)}>${key}</button></td>
        <td class="number soft">${at && formatTime(at)}</td>
      </tr>
      ${isOpen && html`<tr key="${key}\n" class="detail"><td colspan="2">${this.#history(this.#opened)}</td></tr>`}`;
  }

  #history(opened) {
    const { key, verbs, versions, revealed, error } = opened;
    return html`
      <div class="actions">
        ${verbs.includes("write") && html`<button class="small" aria-label="Edit ${key}" onClick=${() => editSecret(this.#live, key, versions?.[0])}>Edit</button>`}
        ${verbs.includes("delete") && html`<button class="small" aria-label="Delete ${key}" onClick=${() => deleteSecret(this.#live, key, versions?.[0])}>Delete</button>`}
      </div>
      ${error && html`<p class="bad" role="alert">${error}</p>`}
      ${versions && html`
        <table aria-label="History of ${key}">
          <thead><tr><th scope="col">Version</th><th scope="col">Written</th><th scope="col">Value</th></tr></thead>
          <tbody>${versions.map((entry) => html`
            <tr key=${entry.version}>
              <td>${entry.version}</td><td>${formatTimestamp(entry.created_ms)}</td>
              <td>${entry.readable
                ? html`<button class="small" aria-expanded=${entry.version in revealed} aria-label="${entry.version in revealed ? "Hide" : "Show"} version ${entry.version}"
                    onClick=${() => this.#toggleValue(opened, entry.version)}>${entry.version in revealed ? "Hide" : "Show"}</button>${expiry(entry)}`
                : html`<span class="soft">${unreadableReason(entry)}</span>`}
                ${entry.readable && revealed[entry.version]}</td>
            </tr>`)}
          </tbody>
        </table>`}`;
  }
}

/** Render a value as it should be copied. Label text that looks like a number, a boolean or null. */
function renderValue(value) {
  const isText = typeof value === "string" && value.trim() !== ""; // Blank text needs its quotes.
  return html`<pre>${isText ? value : JSON.stringify(value, null, 2)}</pre>
    ${isText && /^(true|false|null|-?[\d.]+)$/.test(value) && html`<span class="soft">Stored as text</span>`}`;
}

function expiry({ expires_ms: at }) {
  return at && html` <span class="soft">expires in ${formatDuration(at - Date.now())}</span>`;
}

function unreadableReason({ destroyed, deleted_ms: deleted }) {
  if (destroyed) return "destroyed";
  return deleted ? `deleted ${formatTimestamp(deleted)}` : "expired";
}
