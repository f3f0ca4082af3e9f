// The locks whose waiters make no progress, for the dashboard's banner.

import { findLeader } from "./health.js";
import { ClientList, loadLock } from "./holds.js";
import { Loader, formatDuration, html, pluralize } from "./kit.js";

const MIN_RELOAD_MS = 2000;
const MAX_RELOAD_MS = 20_000;
const MAX_NAMED_HOLDERS = 3;

const durationsIn = (nodes) => findLeader(nodes)?.status.stalled_seconds ?? {};

export class Stalls {
  loader;
  #stalls = []; // Longest first: { lock_name, holders, waiters, seconds }.

  /** `getNodes()` returns the latest response of GET /nodes. */
  constructor(session, getNodes) {
    this.loader = new Loader(session, async () => {
      const locks = await Promise.all(Object.keys(durationsIn(getNodes())).map((name) => loadLock(session, name)));
      // Only a stall that outlasts the loading of its lock is known to belong to the loaded holders.
      const durations = locks.length > 0 && durationsIn((await session.request("nodes")).nodes);
      this.#stalls = locks
        .map((lock) => ({ ...lock, seconds: durations[lock.lock_name] }))
        .filter(({ holders, seconds }) => seconds > 0 && holders.length > 0)
        .sort((a, b) => b.seconds - a.seconds);
      // The responses list every holder and waiter, so wait 1 ms for each of them.
      const clientCount = this.#stalls.reduce((sum, { holders, waiters }) => sum + holders.length + waiters.length, 0);
      return Math.min(Math.max(MIN_RELOAD_MS, clientCount), MAX_RELOAD_MS);
    });
  }

  has(name) {
    return this.#stalls.some((stall) => stall.lock_name === name);
  }

  /** Return the `problems` of the banner. The advice follows the last one. */
  describe() {
    return this.#stalls.map(({ lock_name: name, holders, waiters, seconds }, index) => {
      const names = holders.slice(0, MAX_NAMED_HOLDERS).map((hold) => hold.client_id);
      return {
        reason: html`Clients have waited for <b>${name}</b> for ${formatDuration(1000 * seconds)} without progress. It is held by <b><${ClientList} names=${names} total=${holders.length} /></b>, and has ${pluralize(waiters.length, "waiter")} now.`,
        action: index === this.#stalls.length - 1 && "Check whether the holder is hung. If so, stop its process, or open the lock below and release it.",
      };
    });
  }
}
