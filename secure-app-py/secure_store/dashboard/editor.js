// The dialogs that create, edit and delete a secret.

import { confirmDialog, html, notify, parseUserValue, runAction } from "./kit.js";
import { render } from "./preact.js";

const CONFLICT = 409;

/** Send a write. The replica forwards it to the primary. */
function write(live, path, body) {
  return live.request(path, { method: "POST", body, headers: { "X-Forward": "true" } });
}

/** Let the user create a secret. `prefix` is the start of the suggested key. */
export function createSecret(live, prefix) {
  openEditor(live, { key: prefix, isNew: true, expectedVersion: 0 });
}

/** Let the user edit a secret. `current` is its newest history entry, or undefined if the token may not read it. */
export async function editSecret(live, key, current) {
  if (!current?.readable) return openEditor(live, { key, expectedVersion: current && 0 }); // 0 means "no value".
  try {
    const query = new URLSearchParams({ key, version: current.version });
    const { value } = await live.request(`get?${query}`, { verbatim: "value" });
    // A text area would convert carriage returns, so such text is edited as a JSON string.
    const isJson = typeof value !== "string" || value.includes("\r");
    const text = isJson ? JSON.stringify(value, null, 2) : value;
    openEditor(live, { key, text, isJson, expectedVersion: current.version, expiry: await loadExpiry(live, key) });
  } catch (error) {
    notify(error.message, { bad: true });
  }
}

/** Return the deadline and the lifetime of a key's newest version, or null if a new version needs no `ttl_ms`. */
async function loadExpiry(live, key) {
  const history = await live.request(`history?${new URLSearchParams({ key })}`);
  const { created_ms: createdMs, expires_ms: deadlineMs, readable } = history.versions.at(-1);
  // The node starts a new period by itself for a key that has a default TTL.
  if (!deadlineMs || history.default_ttl_ms) return null;
  return { deadlineMs: readable ? deadlineMs : 0, lifetimeMs: deadlineMs - createdMs };
}

/** Return the TTL that keeps a deadline. After the deadline, the same lifetime starts again. */
function ttlMs({ deadlineMs, lifetimeMs }) {
  const remainingMs = deadlineMs - Date.now();
  return remainingMs > 0 ? remainingMs : lifetimeMs;
}

function describeExpiry({ deadlineMs }) {
  return deadlineMs > Date.now() ? "The new version expires at the same time as the current one." : "The new version gets the same lifetime as the previous one.";
}

/** Ask for confirmation, then soft-delete a secret unless it has changed since `current`. */
export async function deleteSecret(live, key, current) {
  const text = `${current ? `Version ${current.version}` : "Whichever version is current when you confirm"} is marked as deleted. The command “secure-store undelete” restores it.`;
  if (!(await confirmDialog({ title: `Delete ${key}?`, text, action: "Delete", danger: true }))) return;
  const explainConflict = (failure) => {
    throw failure.status === CONFLICT ? new Error(`Nothing was deleted. ${describeFailure(failure, false)}`) : failure;
  };
  await runAction(() => write(live, "delete", { key, expected_version: current?.version }).catch(explainConflict), () => `Deleted ${key}.`);
}

/**
 * Show the editor. It stays open after an error, so that the user's input is not lost.
 *
 * A save fails if the key's version is not `expectedVersion`. The user can then overwrite the other version.
 */
function openEditor(live, { key, text = "", isJson = false, isNew = false, expectedVersion, expiry = null }) {
  const dialog = document.createElement("dialog");
  let error = "";
  let isSaving = false;
  let conflictingKey = null; // The key whose conflict the user has been warned about.
  let conflictingVersion; // The version that Overwrite replaces. It is 0 if the key has no value.

  async function save(event) {
    event.preventDefault();
    const fields = Object.fromEntries(new FormData(event.target));
    error = validate(fields, isNew);
    if (error || isSaving) return draw();
    isSaving = true;
    draw();
    try {
      await write(live, "set", {
        key: fields.key,
        value: fields.format === "json" ? parseUserValue(fields.value) : fields.value,
        expected_version: fields.key === conflictingKey ? conflictingVersion : expectedVersion,
        ttl_ms: expiry ? ttlMs(expiry) : undefined,
      });
      dialog.close();
      notify(`Saved ${fields.key}.`);
    } catch (failure) {
      if (failure.status === CONFLICT) {
        conflictingKey = fields.key;
        conflictingVersion = failure.body.current_version;
        // The history is unavailable if the key was destroyed, or if the token may only write.
        if (!isNew) expiry = await loadExpiry(live, key).catch(() => expiry && { ...expiry, deadlineMs: 0 });
      }
      error = describeFailure(failure, isNew);
      isSaving = false;
      draw();
    }
  }

  function onKeyInput() {
    conflictingKey = null;
    error = "";
    draw();
  }

  function draw() {
    render(html`
      <form onSubmit=${save}>
        <h2 id="editor-title">${isNew ? "New secret" : "Edit secret"}</h2>
        <label for="editor-key">Key</label>
        <input id="editor-key" name="key" defaultValue=${key} readonly=${!isNew} required autocomplete="off" spellcheck=${false} onInput=${onKeyInput} />
        <label for="editor-value">Value</label>
        <textarea id="editor-value" name="value" defaultValue=${text} rows="7" autofocus=${!isNew} autocomplete="off" spellcheck=${false}></textarea>
        <label for="editor-format">Format</label>
        <select id="editor-format" name="format">
          <option value="text">Text</option>
          <option value="json" defaultSelected=${isJson}>JSON</option>
        </select>
        ${expiry && html`<p class="soft">${describeExpiry(expiry)}</p>`}
        ${error && html`<p class="bad" role="alert">${error}</p>`}
        <div class="buttons">
          <button type="button" onClick=${() => dialog.close()}>Cancel</button>
          <button class=${conflictingKey === null ? "main" : "danger"} disabled=${isSaving}>${conflictingKey === null ? "Save" : "Overwrite"}</button>
        </div>
      </form>`, dialog);
  }

  dialog.setAttribute("aria-labelledby", "editor-title");
  dialog.addEventListener("close", () => dialog.remove());
  draw();
  document.body.append(dialog);
  dialog.showModal();
}

/** Return what is wrong with the editor's fields, or an empty string. */
function validate({ key, value, format }, isNew) {
  if (isNew && key.split("/").some((segment) => segment === "" || segment === ".")) return "The key must not have an empty or “.” segment, so check its slashes.";
  if (isNew && key !== key.trim()) return "The key must not start or end with a space.";
  if (value === "") return "Enter a value. For an empty one, choose JSON and enter \"\".";
  try {
    if (format === "json") JSON.parse(value);
  } catch (error) {
    return `The value is not valid JSON: ${error.message}`;
  }
  return "";
}

function describeFailure(failure, isNew) {
  if (failure instanceof TypeError) return "The node is unreachable. The secret may or may not have been saved.";
  if (failure.status !== CONFLICT) return failure.message;
  if (failure.body.current_version === 0) return "The secret has no value now. It may have expired or been deleted.";
  return isNew ? "This key already has a value." : "The secret has changed since you opened it.";
}
