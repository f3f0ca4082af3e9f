// The holders and waiters of one lock, and the dialog that releases a hold.

import { Bar, Denied, Table, formatDuration, formatNumber, html } from "./kit.js";

/** Fetch a lock's holders and waiters, from this node unless `consistency` is "linearizable". */
export async function loadLock(session, name, consistency = "stale") {
  if (!/^\.\.?$/.test(name)) return session.request(`locks/${encodeURIComponent(name)}?consistency=${consistency}`, { headers: { "X-Forward": "true" } });
  // Browsers remove "." and ".." from URL paths. The overview has the first few holders and waiters.
  const overview = await session.request(`overview?search=${name}`);
  return overview.locks.find((lock) => lock.lock_name === name) ?? { lock_name: name, holders: [], waiters: [] };
}

/** Render the remaining time of a lease. `hold.expires_in_ms` was measured at the time `at`. */
export function Lease({ hold, at }) {
  if (hold.released) {
    const left = formatDuration(Math.max(0, hold.expires_in_ms - (performance.now() - at)));
    return html`<span class="tag soft">Released</span> minimum hold: ${left} left`;
  }
  if (hold.expires_in_ms == null) return html`<span class="soft">until released</span>`;
  const remainingMs = Math.max(0, hold.expires_in_ms - (performance.now() - at));
  const fraction = remainingMs / (hold.ttl_ms ?? hold.expires_in_ms);
  return html`<span class="beside">
    ${hold.ttl_ms && html`<${Bar} value=${remainingMs} max=${hold.ttl_ms} label="${formatDuration(remainingMs)} of ${formatDuration(hold.ttl_ms)} left" tone=${fraction < 0.2 ? "warn" : ""} />`}
    <span>${formatDuration(remainingMs)} left</span></span>`;
}

/** Render what remains of the minimum hold time of a lock that is still held. */
export function MinimumHold({ hold, at }) {
  const remainingMs = (hold.min_hold_ms ?? 0) - (performance.now() - at);
  return !hold.released && remainingMs > 0 && html`<div class="soft">minimum hold: ${formatDuration(remainingMs)} left</div>`;
}

export const HoldValue = ({ hold }) => hold.value && html`<div class="soft value" title=${hold.value}>${hold.value}</div>`;

export const ClientList = ({ names, total }) => html`${names.join(", ")}${total > names.length && html`<span class="soft"> and ${formatNumber(total - names.length)} more</span>`}`;

/** Ask for confirmation, then release a client's holds of a lock, unless they are no longer among the displayed `holders`. */
export function forceRelease(session, { lock_name: lock, holders }, client, settled) {
  const isOwn = (hold) => hold.client_id === client;
  const isDisplayed = (hold) => holders.some((shown) => shown.fencing_token === hold.fencing_token && shown.released === hold.released);
  const released = holders.filter(isOwn).every((hold) => hold.released);
  session.openDialog({
    title: `Force-release ${lock}?`,
    text: () => (released
      ? `${client} no longer holds this lock, but its minimum hold time has not ended. If you release the lock now, a scheduled job may run a second time.`
      : `${client} holds this lock and will not be notified. If it is still running, two clients may use the resource at once, and only their fencing tokens will distinguish them.`),
    fields: [{ name: "reason", label: "Reason (logged by the leader)", required: true }],
    action: "Release",
    danger: true,
    settled,
    async submit({ reason }) {
      // The route accepts no fencing token, so it would also release a hold that was granted while the dialog was open.
      const current = (await loadLock(session, lock, "linearizable")).holders.filter(isOwn);
      if (!current.every(isDisplayed)) throw new Error(`Nothing was released, because the hold of ${client} on ${lock} has changed.`);
      const body = { lock_name: lock, client_id: client, reason: reason.trim() };
      const { count } = current.length > 0 && await session.request("admin/force_release?forward=true", { method: "POST", body });
      return count ? `Released ${lock} from ${client}` : `${client} no longer holds ${lock}`;
    },
  });
}

/** The tables of a lock's holders and waiters. `release(client)` opens the dialog for a forced release. */
export function LockDetails({ session, lock, release }) {
  const { holders, waiters, at } = lock;
  return html`
    <div class="columns">
      <div><h3>Holders</h3>
        <${Table} label="holders" rows=${holders} total=${lock.held_by} isLoaded=${at > 0} keyOf=${(hold) => `${hold.fencing_token} ${hold.client_id}`} textOf=${(hold) => hold.client_id} empty="No holders." columns=${[
          { title: "Client", cell: (hold) => html`${hold.client_id}<${HoldValue} hold=${hold} />`, name: true },
          { title: "Type", cell: (hold) => (hold.permits ? `${hold.permits} of ${lock.limit}` : hold.lock_type) },
          { title: "Fencing token", cell: (hold) => hold.fencing_token, number: true, secondary: true },
          { title: "Lease", cell: (hold) => html`<${Lease} hold=${hold} at=${at} />` },
          { title: "", cell: (hold) => html`<button class="small" disabled=${session.lacks("admin")} onClick=${() => release(hold.client_id)}>Release…</button>` },
        ]} />
        <${Denied} session=${session} actions=${{ admin: "force a release" }} />
      </div>
      <div><h3>Waiters, in queue order</h3>
        <${Table} label="waiters" rows=${waiters} total=${lock.waited_for_by} isLoaded=${at > 0} keyOf=${(waiter) => waiter.position + waiter.client_id} textOf=${(waiter) => waiter.client_id} empty="No waiters." columns=${[
          { title: "Client", cell: (waiter) => waiter.client_id, name: true },
          { title: "Type", cell: (waiter) => waiter.lock_type },
          { title: "Waiting for", cell: (waiter) => formatDuration(waiter.waiting_ms + performance.now() - at), number: true },
        ]} />
      </div>
    </div>`;
}
