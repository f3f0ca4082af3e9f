// Hold a lock over HTTP, in a language that has no client. This needs Node.js 26 or newer.
//
//     lock-manager dev                       # in one terminal
//     node recipes/with_lock.mjs             # in several others
//
// List all nodes in LOCK_MANAGER_URL, separated by commas. In your own program:
//
//     await withLock("order:42", async ({ fencingToken, signal }) => { ... });
//
// Pass `fencingToken` to the resource that the lock protects, and stop when `signal` is aborted.
// Renewals run on the event loop, so the lock is lost if the work blocks that loop for the lease.

import { randomUUID } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";
import { pathToFileURL } from "node:url";

const LEASE_MS = 10_000;
const RENEWAL_INTERVAL_MS = 2_000;
const RETRY_PAUSE_MS = 100;
// A node that does not respond may be frozen, or slow, or waiting for the lock. The request is
// therefore sent to the next node too, while the earlier copies stay open. All copies share one
// position in the lock's queue, which is kept for as long as one of them is open.
const RESEND_INTERVAL_MS = 2_000;
const MAX_OPEN_COPIES = 4;
const MAX_WAIT_MS = 3_600_000; // A longer wait consists of several requests.

// The `status` field of each route's 200 response.
const CONFIRMATIONS = {
  "/acquire": "acquired",
  "/keepalive": "renewed",
  "/release": "released",
  "/withdraw": "withdrawn",
};

const urls = (process.env.LOCK_MANAGER_URL ?? "http://127.0.0.1:8000").split(",");
if (!urls.every((url) => /^\s*https?:\/\//i.test(url) && URL.canParse(url))) {
  throw new Error(`each URL in LOCK_MANAGER_URL must look like http://HOST:PORT, got ${urls}`);
}
let preferredIndex = 0; // The node that responded last.
const token = process.env.LOCK_MANAGER_TOKEN;
// With X-Forward, any node serves the request. `fetch` would drop the token in a redirect.
const headers = { "X-Forward": "true", ...(token && { Authorization: `Bearer ${token}` }) };

function parseObject(text) {
  try {
    return JSON.parse(text) ?? {};
  } catch {
    return {};
  }
}

/** Send one copy of a request. A network error counts as a 503. */
function send(url, path, body) {
  const controller = new AbortController();
  const copy = { url, abort: () => controller.abort() };
  copy.result = fetch(url + path, { method: "POST", headers, body, signal: controller.signal })
    .then(async (response) => ({ copy, status: response.status, text: await response.text() }))
    .catch((error) => ({ copy, status: 503, text: error.message }));
  return copy;
}

/** Send a request to one node after another, until it is decided or `signal` is aborted. */
async function post(path, fields, signal) {
  const body = JSON.stringify(fields);
  const wrongUrls = new Set();
  const copies = []; // The open copies, oldest first.
  try {
    for (let index = preferredIndex; ; index++) {
      copies.push(send(urls[index % urls.length], path, body));
      if (copies.length > MAX_OPEN_COPIES) copies.shift().abort();
      const timeout = sleep(RESEND_INTERVAL_MS, {}, { ref: false });
      const { copy, status, text } = await Promise.race([...copies.map((c) => c.result), timeout]);
      if (!copy) {
        if (signal.aborted) throw new Error(`no node responded to ${path}`);
        continue;
      }
      copies.splice(copies.indexOf(copy), 1);
      // Another program may have taken over a dead node's address, so the status is not enough.
      const reply = parseObject(text);
      if (status === 200 ? reply.status === CONFIRMATIONS[path] : status === 409 && reply.error) {
        preferredIndex = urls.indexOf(copy.url);
        return reply;
      }
      const isClientError = status >= 400 && status < 500 && ![404, 405, 409].includes(status);
      const isRejection = isClientError && (reply.error || [401, 403].includes(status));
      if (status < 500) wrongUrls.add(copy.url);
      if (isRejection || signal.aborted || urls.every((url) => wrongUrls.has(url))) {
        throw new Error(`${copy.url}${path} failed with HTTP ${status}: ${text}`);
      }
      await sleep(RETRY_PAUSE_MS);
    }
  } finally {
    for (const copy of copies) copy.abort();
  }
}

/** Wait for the lock, and return its fencing token. `holder` keeps the ID of the last request. */
async function acquire(lock_name, holder, waitMs) {
  const deadline = performance.now() + waitMs;
  const outage = AbortSignal.timeout(waitMs + LEASE_MS);
  let response;
  do {
    holder.request_id = randomUUID(); // A retry with the same ID is applied at most once.
    const wait_ms = Math.ceil(Math.max(0, Math.min(MAX_WAIT_MS, deadline - performance.now())));
    response = await post("/acquire", { ...holder, lock_name, ttl_ms: LEASE_MS, wait_ms }, outage);
    if (response.status === "acquired") return response.fencing_token;
  } while (["timeout", "lost"].includes(response.status) && performance.now() < deadline);
  throw new Error(`cannot acquire ${lock_name}: ${response.error}`);
}

/** Run `work` while renewing the lease. Throw if the lock may have been lost. */
async function runWithLease(lock_name, client_id, fencingToken, work) {
  const ended = new AbortController();
  const { signal } = ended;
  const lose = (cause) => ended.abort(new Error(`lost the lock ${lock_name}`, { cause }));
  let expiry = performance.now() + LEASE_MS;
  let expiryTimer = setTimeout(lose, LEASE_MS);

  async function renew() {
    const sent = performance.now(); // The new lease starts no earlier than this.
    const fields = { client_id, fencing_tokens: { [lock_name]: fencingToken } };
    if ((await post("/keepalive", fields, signal)).status !== "renewed") lose();
    signal.throwIfAborted();
    expiry = sent + LEASE_MS;
    clearTimeout(expiryTimer);
    expiryTimer = setTimeout(lose, expiry - performance.now());
  }

  async function keepRenewing() {
    while (true) {
      // The pause counts from the last request, because a slow response has used up part of it.
      const pauseMs = expiry - LEASE_MS + RENEWAL_INTERVAL_MS - performance.now();
      await sleep(Math.max(0, pauseMs), null, { signal });
      await renew();
    }
  }

  try {
    await renew(); // The grant's response may have been delayed for most of the lease.
    keepRenewing().catch(lose);
    const result = await work({ fencingToken, signal });
    if (performance.now() >= expiry) lose(); // Work that blocks the loop also delays the timer.
    signal.throwIfAborted();
    return result;
  } finally {
    clearTimeout(expiryTimer);
    ended.abort();
  }
}

/** Call `work` while holding an exclusive lock, and return its result. Throw if it was lost. */
export async function withLock(lock_name, work, { waitMs = 30_000 } = {}) {
  // Callers that share a client ID do not exclude each other, so each hold gets a new one.
  const client_id = randomUUID();
  const holder = { client_id };
  let fencing_token, result, release;
  try {
    fencing_token = await acquire(lock_name, holder, waitMs);
    result = await runWithLease(lock_name, client_id, fencing_token, work);
  } finally {
    // An acquire without a response may still be granted, unless it is withdrawn.
    const [path, fields] = fencing_token
      ? ["/release", { lock_name, client_id, fencing_token, request_id: randomUUID() }]
      : ["/withdraw", holder];
    release = await post(path, fields, AbortSignal.timeout(LEASE_MS)).catch((error) =>
      console.error(`${lock_name} may stay held until its lease expires: ${error.message}`),
    );
  }
  // The hold ended after the last renewal, for example by a forced release. A retry of a successful
  // release cannot cause this error, because its request ID makes the cluster repeat the response.
  if (release?.error) throw new Error(`lost the lock ${lock_name}`);
  return result;
}

if (import.meta.url === pathToFileURL(process.argv[1] ?? "").href) {
  await withLock("report", async ({ fencingToken, signal }) => {
    console.log("working with fencing token", fencingToken);
    await sleep(3_000, null, { signal });
  });
}
