// The dialog that writes a key.

import { Conflict, JsonText, jsonOrString } from "./kit.js";

const CONFLICT = 409;
const BINARY_VALUE = /^\{\s*"\$mesi_bytes"/;
const HINT = "JSON, or plain text, which is stored as a string.";
const BINARY_HINT = "This value is binary. To keep it binary, change only its base64 text.";

/** Return the value for the user's input. Mistyped JSON must not silently replace an object with a string. */
const parseValue = (text) => (/^\s*[{["]/.test(text) ? new JsonText(text, "Value") : jsonOrString(text));

/**
 * Let the user write a key. The write replaces only the version that the page shows, unless the user then overwrites another.
 *
 * Without `key`, the user enters a new key. `version` is 0 if the key has no value. `text` is that version's value as
 * JSON, if the user has read it. `settled()` is called after each attempt.
 */
export function editValue(session, { key, version = 0, text = "" } = {}, settled) {
  session.openDialog({
    title: key ? `Write ${key}` : "Write a key",
    text: () => `If the key ${version ? `no longer has version ${version}` : "has a value"}, you must confirm the overwrite. `
      + "An existing key keeps its expiry time, and a new key has none. All other copies are invalidated before the write completes.",
    fields: [
      ...(key ? [] : [{ name: "key", label: "Key", required: true, isKey: true }]),
      { name: "value", label: "Value", value: text, lines: true, required: true, hint: BINARY_VALUE.test(text) ? BINARY_HINT : HINT },
    ],
    action: "Write",
    settled,
    async submit(form, expectedVersion = version) {
      const body = { key: key ?? form.key, value: parseValue(form.value), expected_version: expectedVersion };
      try {
        const result = await session.request("cas", { method: "POST", body });
        return `Wrote ${result.key}, version ${result.version}`;
      } catch (error) {
        if (error.status !== CONFLICT) throw error;
        const found = error.body.version;
        throw new Conflict(`Version mismatch: the key has ${found ? `version ${found}` : "no value"} now. Nothing was written.`, "Overwrite", found);
      }
    },
  });
}
