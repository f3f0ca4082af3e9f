// The fields that the dialogs for sending and for publishing a message share.

import { JsonText, jsonOrString } from "./kit.js";

export const MESSAGE_FIELDS = [
  { name: "body", label: "Body", lines: true, required: true, hint: "Input that is not valid JSON is sent as a string." },
  { name: "headers", label: "Headers", hint: 'Optional. A JSON object, such as {"kind": "order"}.' },
];

/** Return an optional JSON field of a dialog. The node rejects JSON that is not an object. */
export const optionalJson = (text, label) => (text.trim() ? new JsonText(text, label) : null);

/** Return the members of a request for the values of `MESSAGE_FIELDS`. */
export const readMessage = ({ body, headers }) => ({ body: jsonOrString(body), headers: optionalJson(headers, "The text of the headers") });
