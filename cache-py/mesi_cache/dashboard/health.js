// What the clients of this node get right now, derived from the latest `nodes` event.

import { formatDuration } from "./kit.js";

const RECENT_EVICTION_MS = 900_000; // The same window as the alert's. Rounds of eviction can be minutes apart.

/** Return the IDs of the homes whose keys this node cannot serve. */
export function unavailableHomes(backups, nodes) {
  const isUnavailable = ({ connected, state }) => {
    if (backups?.state === "unknown") return true;
    // With backups, the keys of a member that is down have another home, unless it had the only copy.
    if (backups?.copies === 2) return backups.state === "incomplete" && state === "down";
    return !connected;
  };
  return new Set(nodes.filter(isUnavailable).map(({ id }) => id));
}

/** Return the assessment for the health banner. */
export function assessHealth(backups, nodes) {
  if (!backups) return undefined;
  const list = (predicate) => nodes.filter(predicate).map(({ id }) => id).join(", ");
  const unreachable = list(({ connected }) => !connected);
  const down = list(({ state }) => state === "down");
  if (backups.state === "unknown") {
    return {
      level: "unavailable",
      reason: "This node holds no lease from a majority of the members, so its reads and writes fail with 503.",
      action: unreachable && `Use another node, or start or reconnect ${unreachable}.`,
    };
  }
  if (backups.copies < 2 && unreachable) {
    return degraded(`Requests for the keys stored on ${unreachable} fail with 503, because keys have no backups.`, `Start or reconnect ${unreachable}.`);
  }
  if (backups.state === "incomplete") {
    return degraded("Requests for some keys fail with 503, because both their home and their backup have failed.", `Start or reconnect ${down}.`);
  }
  if (down) {
    return degraded(`All keys are served, but without ${down}.`, `Start or reconnect ${down} before another node fails.`);
  }
  if (unreachable) {
    return degraded(`This node has no connection to ${unreachable}. Requests go through another node, or wait for the backups to take over.`, `Check ${unreachable} and the network.`);
  }
  if (backups.state === "copying") {
    return degraded("All keys are served, but some are still being copied.", "Do not stop a node until the backups are in sync.");
  }
  return { level: "healthy", reason: "All keys are served." };
}

/** Return the `problems` of the health banner. `figures` maps each node's ID to its counters. */
export function findProblems(figures) {
  const ageMs = (id) => figures[id].disk_eviction_age_ms ?? Infinity;
  const ids = Object.keys(figures).filter((id) => ageMs(id) < RECENT_EVICTION_MS).sort();
  if (ids.length === 0) return [];
  return [{
    reason: `Values were evicted for lack of disk space on ${ids.join(", ")}, most recently ${formatDuration(Math.min(...ids.map(ageMs)))} ago. Clients no longer find those keys.`,
    action: `Free space on the disk of ${ids.join(", ")}, or enlarge it.`,
  }];
}

function degraded(reason, action) {
  return { level: "degraded", reason, action };
}
