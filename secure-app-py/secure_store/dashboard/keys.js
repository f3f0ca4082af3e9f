// Keys that the token may list, and the history of one. A value is asked for only when somebody wants to see it.

import { FIRST, clock, html, lasting, moment, redraw } from "./kit.js";

const TYPING_MS = 200;

export class Keys {
  #live;
  #names = [];
  #changed = new Map(); // key -> when this page has seen it change
  #hasMore = false;
  #prefix = "";
  #asked = 0;
  #typing = 0;
  #opened = null; // {key, versions, shown: version -> value, error}

  constructor(live) {
    this.#live = live;
  }

  /** Hide the values that were asked for. */
  hide() {
    if (this.#opened) this.#opened.shown = {};
  }

  async load() {
    const asked = ++this.#asked;
    const names = [];
    let after = "";
    // A page ends early in a long stretch of deleted or other people's keys.
    while (after !== null && names.length < FIRST) {
      const page = await this.#live.ask(`list?${new URLSearchParams({ limit: FIRST - names.length, prefix: this.#prefix, after })}`);
      if (asked !== this.#asked) return; // somebody has typed on
      names.push(...page.keys);
      after = page.next;
    }
    this.#names = names;
    this.#hasMore = after !== null;
    if (this.#opened && !names.includes(this.#opened.key)) this.#opened = null;
    redraw();
  }

  /** The event `keys`: which of them were written or deleted. */
  follow({ there, more }) {
    for (const [key, isThere] of Object.entries(there)) {
      if (key === this.#opened?.key) this.#look(this.#opened);
      const isShown = key.startsWith(this.#prefix) && (!this.#hasMore || key <= this.#names.at(-1));
      if (isThere && isShown) this.#changed.set(key, Date.now());
      else this.#changed.delete(key);
      if (isThere && isShown && !this.#names.includes(key)) {
        const names = [...this.#names, key].sort((a, b) => (a < b ? -1 : 1));
        this.#hasMore ||= names.length > FIRST;
        this.#names = names.slice(0, FIRST);
      } else if (!isThere) this.#names = this.#names.filter((name) => name !== key);
    }
    if (more) this.load().catch(() => {});
  }

  #search(event) {
    this.#prefix = event.target.value;
    clearTimeout(this.#typing);
    this.#typing = setTimeout(() => this.load().catch(() => {}), TYPING_MS);
  }

  #open(key) {
    this.#opened = this.#opened?.key === key ? null : { key, shown: {} };
    if (this.#opened) this.#look(this.#opened);
    redraw();
  }

  async #look(opened) {
    try {
      const { versions } = await this.#live.ask(`history?key=${encodeURIComponent(opened.key)}`);
      opened.versions = versions.reverse();
    } catch (error) {
      opened.error = error.message;
    }
    redraw();
  }

  async #show(opened, version) {
    if (version in opened.shown) delete opened.shown[version];
    else {
      try {
        const { value } = await this.#live.ask(`get?key=${encodeURIComponent(opened.key)}&version=${version}`, { verbatim: "value" });
        opened.shown[version] = typeof value === "string" ? value : JSON.stringify(value, null, 2);
      } catch (error) {
        opened.error = error.message;
      }
    }
    redraw();
  }

  draw({ roles }) {
    return html`
      <section aria-labelledby="keys">
        <div class="head">
          <h2 id="keys">Keys</h2>
          <div class="right"><input type="search" aria-label="Keys that begin with" placeholder="Begin with…" value=${this.#prefix} onInput=${(event) => this.#search(event)} /></div>
        </div>
        ${this.#names.length === 0
          ? html`<p class="empty">${this.#prefix ? `No key that this token may list begins with “${this.#prefix}”.` : `There is none that this token may list (${roles.join(", ") || "no role"}).`}</p>`
          : html`<table aria-labelledby="keys">
              <thead><tr><th scope="col">Key</th><th scope="col" class="number">Seen to change</th></tr></thead>
              <tbody>${this.#names.map((key) => this.#row(key))}</tbody>
            </table>`}
        ${this.#hasMore && html`<p class="more">The first ${FIRST}; type how a key begins to find the others.</p>`}
      </section>`;
  }

  #row(key) {
    const isOpen = this.#opened?.key === key;
    const at = this.#changed.get(key);
    return html`
      <tr key=${key} class=${isOpen ? "opened" : ""}>
        <td class="name"><button class="plain" aria-expanded=${isOpen} onClick=${() => this.#open(key)}>${key}</button></td>
        <td class="number soft">${at && clock(at)}</td>
      </tr>
      ${isOpen && html`<tr key="${key}\n" class="detail"><td colspan="2">${this.#history(this.#opened)}</td></tr>`}`;
  }

  #history(opened) {
    const { key, versions, shown, error } = opened;
    return html`
      ${error && html`<p class="bad" role="alert">${error}</p>`}
      ${versions && html`
        <table aria-label="History of ${key}">
          <thead><tr><th scope="col">Version</th><th scope="col">Written</th><th scope="col">Value</th></tr></thead>
          <tbody>${versions.map((each) => html`
            <tr key=${each.version}>
              <td>${each.version}</td><td>${moment(each.created_ms)}</td>
              <td>${each.readable
                ? html`<button class="small" aria-expanded=${each.version in shown} aria-label="${each.version in shown ? "Hide" : "Show"} version ${each.version}"
                    onClick=${() => this.#show(opened, each.version)}>${each.version in shown ? "Hide" : "Show"}</button>${expiry(each)}`
                : html`<span class="soft">${gone(each)}</span>`}
                ${each.version in shown && html`<pre>${shown[each.version]}</pre>`}</td>
            </tr>`)}
          </tbody>
        </table>`}`;
  }
}

function expiry({ expires_ms: at }) {
  return at && html` <span class="soft">for ${lasting(at - Date.now())} more</span>`;
}

function gone({ destroyed, deleted_ms: deleted }) {
  if (destroyed) return "destroyed";
  return deleted ? `deleted ${moment(deleted)}` : "expired";
}
