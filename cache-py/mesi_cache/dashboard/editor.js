// The dialog that writes a key.

import { Conflict, formatJson, jsonOrString } from "./kit.js";

const CONFLICT = 409;

/** Read a key on this node. The `value` of the response is JSON text. */
export function readValue(session, key) {
  return session.request(`read?${new URLSearchParams({ key })}`, { verbatim: ["value"] });
}

/**
 * Let the user write a key. The write replaces only the version that the page shows, unless the user then overwrites another.
 *
 * `details` is `{key, entry, read}` for the key that is open, or undefined for a new key. `settled()` is called after each attempt.
 */
export function editValue(session, details, settled) {
  const { key, entry, read } = details ?? {};
  const shownVersion = (read ?? entry)?.version ?? 0; // 0 means that the key has no value.
  session.openDialog({
    title: key ? `Write ${key}` : "Write a key",
    text: () => `This ${shownVersion ? `replaces version ${shownVersion} with` : "stores"} a value that does not expire. All other copies are invalidated before the write completes.`,
    fields: [
      ...(key ? [] : [{ name: "key", label: "Key", required: true, isKey: true }]),
      { name: "value", label: "Value", value: read && formatJson(read.value), lines: true, required: true, hint: "JSON. Anything else is stored as a string." },
    ],
    action: "Write",
    settled,
    async submit(form, version = shownVersion) {
      const body = { key: key ?? form.key, value: jsonOrString(form.value), expected_version: version, ttl_ms: 0 };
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
