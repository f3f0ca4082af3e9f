// Elect a leader over HTTP, in a language that has no client. This needs Node.js 26 or newer.
//
//     lock-manager dev                       # in one terminal
//     node recipes/election.mjs              # in several others
//
// List all nodes in LOCK_MANAGER_URL, separated by commas.
//
// The program waits to be elected, leads while it can renew its lease, and then becomes a candidate
// again. It counts the lease from before each request, so it stops leading in time even if no node
// responds. Its waits are short, because only a timeout reveals a frozen node. A candidate
// therefore goes to the end of the queue every 5 s.

const urls = (process.env.LOCK_MANAGER_URL ?? "http://127.0.0.1:8000").split(",");
const token = process.env.LOCK_MANAGER_TOKEN;
const headers = { "X-Forward": "true", ...(token && { Authorization: `Bearer ${token}` }) };
const [lock_name, client_id, ttl_ms] = ["reports", `elector-${Math.random()}`, 10000];
const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

// Return the body of the response, or {} if the request should be sent again. Another program may
// have taken over a dead node's address, so a success counts only if its status is `confirmation`.
async function post(path, body, confirmation, timeoutMs) {
  const signal = AbortSignal.timeout(timeoutMs);
  const request = { method: "POST", headers, body: JSON.stringify({ client_id, ...body }), signal };
  try {
    const response = await fetch(urls[0] + path, request);
    const text = await response.text();
    const reply = response.ok || response.status === 409 ? JSON.parse(text) : {};
    if (response.ok ? reply.status === confirmation : reply.error) return reply;
    console.error(path, response.status, text);
  } catch (error) {
    console.error(path, error.message);
  }
  urls.push(urls.shift()); // Try the next node.
  await sleep(200);
  return {};
}

async function lead(fencingToken) {
  let expiry; // Set by the first renewal, because the grant may have happened long ago.
  while (expiry === undefined || performance.now() < expiry - 2500) {
    const sent = performance.now();
    const fencing_tokens = { [lock_name]: fencingToken };
    const { status } = await post("/keepalive", { fencing_tokens }, "renewed", 2000);
    if (status === "lost") break;
    if (status !== "renewed") continue;
    if (expiry === undefined) console.log("leading with token", fencingToken); // Start the work.
    expiry = sent + ttl_ms;
    await sleep(2000);
  }
  if (expiry !== undefined) console.log("no longer leading"); // Stop the work.
}

while (true) {
  const grant = await post("/acquire", { lock_name, ttl_ms, wait_ms: 5000 }, "acquired", 7000);
  if (grant.status === "acquired") await lead(grant.fencing_token);
  else await sleep(200);
}
