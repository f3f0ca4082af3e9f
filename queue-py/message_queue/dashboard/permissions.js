// What the session's token may do. `permissions` is that field of GET /overview, or undefined until it has been loaded.

import { html } from "./kit.js";

const RIGHTS = { send: "send, write or admin", receive: "receive, write or admin", admin: "admin" };

/** Return whether the token is known to lack a permission. */
export const lacks = (permissions, permission) => permissions?.includes(permission) === false;

/** The line that explains which controls the token may not use. `actions` maps a permission to what it allows there. */
export function Denied({ permissions, actions }) {
  const sentences = Object.entries(actions).filter(([permission]) => lacks(permissions, permission))
    .map(([permission, action]) => `This token may not ${action}, which needs the right ${RIGHTS[permission]}.`);
  return sentences.length > 0 && html`<p class="soft">${sentences.join(" ")}</p>`;
}
