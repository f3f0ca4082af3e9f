// The dialogs that create, edit and delete a secret.

import { Conflict, JsonText, formatJson } from "./kit.js";

const NOT_FOUND = 404;
const CONFLICT = 409;
const CHANGED = "The secret has changed since you opened it.";

/** Send a write. The replica forwards it to the primary. */
function write(session, path, body) {
  return session.request(path, { method: "POST", body, headers: { "X-Forward": "true" } });
}

const loadHistory = (session, key) => session.request(`history?${new URLSearchParams({ key })}`);

/** Let the user create a secret. `prefix` is the start of the suggested key. */
export function createSecret(session, prefix) {
  openEditor(session, { key: prefix, isNew: true, expectedVersion: 0 });
}

/** Let the user edit a secret. `current` is its newest history entry, or undefined if the token may not read it. */
export async function editSecret(session, key, current, outdated) {
  if (!current?.readable) return openEditor(session, { key, expectedVersion: current && 0 }); // 0 means "no value".
  const query = new URLSearchParams({ key, version: current.version });
  const { value: json } = await session.request(`get?${query}`, { verbatim: ["value"] });
  const value = JSON.parse(json);
  // A text area would convert carriage returns, and an empty one is rejected, so such text is edited as a JSON string.
  const isText = typeof value === "string" && value !== "" && !value.includes("\r");
  const input = isText ? { text: value } : { text: formatJson(json), format: "json" };
  openEditor(session, { key, ...input, current, outdated, expectedVersion: current.version, expiry: await loadExpiry(session, key) });
}

/** Return whether a new value has the version number of `seen`. Numbers start again after a key is destroyed, and `expected_version` cannot detect that. */
async function wasRecreated(session, key, seen) {
  try {
    const newest = (await loadHistory(session, key)).versions.at(-1);
    return newest.version === seen.version && newest.created_ms !== seen.created_ms;
  } catch (error) {
    if (error.status === NOT_FOUND) return false;
    throw error;
  }
}

/** Return the deadline and the lifetime of a key's newest version, or null if a new version needs no `ttl_ms`. */
async function loadExpiry(session, key) {
  const history = await loadHistory(session, key);
  const { created_ms: createdMs, expires_ms: deadlineMs, readable } = history.versions.at(-1);
  // The node starts a new period by itself for a key that has a default TTL.
  if (!deadlineMs || history.default_ttl_ms) return null;
  return { deadlineMs: readable ? deadlineMs : 0, lifetimeMs: deadlineMs - createdMs };
}

/** Return the TTL that keeps a deadline. After the deadline, the same lifetime starts again. */
function ttlMs({ deadlineMs, lifetimeMs }, nowMs) {
  return deadlineMs > nowMs ? deadlineMs - nowMs : lifetimeMs;
}

function describeExpiry({ deadlineMs }, nowMs) {
  return deadlineMs > nowMs ? "The new version expires at the same time as the current one." : "The new version gets the same lifetime as the previous one.";
}

/** Ask for confirmation, then soft-delete a secret unless it has changed since `current`. */
export function deleteSecret(session, key, current) {
  session.openDialog({
    title: `Delete ${key}?`,
    text: () => `${current ? `Version ${current.version}` : "Whichever version is current when you confirm"} is marked as deleted. The command “secure-store undelete” restores it.`,
    action: "Delete",
    danger: true,
    async submit() {
      if (current && await wasRecreated(session, key, current)) throw new Error(`Nothing was deleted. ${CHANGED}`);
      try {
        await write(session, "delete", { key, expected_version: current?.version });
      } catch (error) {
        throw error.status === CONFLICT ? new Error(`Nothing was deleted. ${describeConflict(error, false)}`) : error;
      }
      return `Deleted ${key}.`;
    },
  });
}

/** Show the editor. A save fails if the key's version is not `expectedVersion`. The user can then overwrite the other version. */
function openEditor(session, { key, text = "", format = "text", isNew = false, current, outdated, expectedVersion, expiry = null }) {
  session.openDialog({
    title: isNew ? "New secret" : "Edit secret",
    text: () => expiry && describeExpiry(expiry, session.now()),
    fields: [
      { name: "key", label: "Key", value: key, readonly: !isNew, required: true, isKey: true },
      { name: "value", label: "Value", value: text, lines: true },
      { name: "format", label: "Format", value: format, choices: { text: "Text", json: "JSON" } },
    ],
    action: "Save",
    outdated,
    async submit(form, foundVersion) {
      if (isNew) checkKey(form.key);
      if (form.value === "") throw new Error('Enter a value. For an empty one, choose JSON and enter "".');
      const value = form.format === "json" ? new JsonText(form.value, "The value") : form.value;
      const target = isNew ? form.key : key; // An input would drop any line break in an existing key.
      if (current && foundVersion === undefined && await wasRecreated(session, key, current)) {
        expiry = await loadExpiry(session, key);
        throw new Conflict(CHANGED, "Overwrite", current.version);
      }
      try {
        await write(session, "set", { key: target, value, expected_version: foundVersion ?? expectedVersion, ttl_ms: expiry ? ttlMs(expiry, session.now()) : undefined });
      } catch (error) {
        if (error.status !== CONFLICT) throw error;
        // The history is unavailable if the key was destroyed, or if the token may only write.
        if (!isNew) expiry = await loadExpiry(session, key).catch(() => expiry && { ...expiry, deadlineMs: 0 });
        throw new Conflict(describeConflict(error, isNew), "Overwrite", error.body.current_version);
      }
      return `Saved ${target}.`;
    },
  });
}

function checkKey(key) {
  if (key.split("/").some((segment) => segment === "" || segment === ".")) throw new Error("The key must not have an empty or “.” segment, so check its slashes.");
  if (key !== key.trim()) throw new Error("The key must not start or end with a space.");
}

function describeConflict(error, isNew) {
  if (error.body.current_version === 0) return "The secret has no value now. It may have expired or been deleted.";
  return isNew ? "This key already has a value." : CHANGED;
}
