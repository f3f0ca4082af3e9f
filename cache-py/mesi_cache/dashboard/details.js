// The details of one key: its directory entry, and the value that the user has read.

import { editValue } from "./editor.js";
import { Loader, formatJson, formatTime, html } from "./kit.js";

const REFRESH_DELAY_MS = 200;

export class KeyDetails {
  key;
  #session;
  #loader;
  #entry = null; // The latest response to GET /directory.
  #error = ""; // Why the latest such request has failed.
  #read = null; // {version, text, atMs}. `text` is the value as indented JSON.

  constructor(session, key) {
    this.key = key;
    this.#session = session;
    this.#loader = new Loader(session, () => this.#loadEntry());
    this.refresh();
  }

  /** Fetch the directory entry again. Unlike a read, this changes no copy. */
  refresh() {
    this.#loader.soon();
  }

  async #loadEntry() {
    try {
      this.#entry = await this.#session.request(`directory?${new URLSearchParams({ key: this.key })}`);
      this.#error = "";
    } catch (error) {
      this.#error = error.message;
    }
    return REFRESH_DELAY_MS;
  }

  async #readValue() {
    this.#read = null;
    const { version, value, hit } = await this.#session.request(`read?${new URLSearchParams({ key: this.key })}`, { verbatim: ["value"] });
    this.#read = { version, text: formatJson(value), atMs: this.#session.now() };
    this.refresh();
    return hit ? "Cache hit on this node" : "Cache miss: the value is now cached on this node";
  }

  #write(shown) {
    editValue(this.#session, { key: this.key, ...shown }, () => {
      this.#read = null;
      this.refresh();
    });
  }

  draw() {
    if (this.#error) return html`<p class="bad" role="alert">${this.#error}</p>`;
    if (!this.#entry) return html`<p class="soft">…</p>`;
    const { home, owner, sharers, version, transaction } = this.#entry;
    const read = this.#read;
    return html`
      <dl class="figures" aria-label="About ${this.key}">
        <div><dt>Home</dt><dd>${home}</dd></div>
        <div><dt>Owner</dt><dd>${owner ?? "none"}</dd></div>
        <div><dt>Sharers</dt><dd>${sharers.join(", ") || "none"}</dd></div>
        <div><dt>Version</dt><dd>${version || "no value"}</dd></div>
        ${transaction && html`<div><dt>In progress</dt><dd>${transaction.request} by ${transaction.by}${transaction.waits_for.length > 0 && `, waiting for ${transaction.waits_for.join(", ")}`}</dd></div>`}
      </dl>
      ${read && html`<p class="soft">Version ${read.version}, read at ${formatTime(read.atMs)}:</p><pre>${read.text}</pre>`}
      <p>
        <button class="small" onClick=${() => this.#session.run(() => this.#readValue())}>Read on this node</button>${" "}
        ${!this.#session.lacks("write") && html`<button class="small" onClick=${() => this.#write(read ?? { version })}>Write on this node…</button>`}
      </p>`;
  }
}
