// Polls state.json, and tells how old each of its parts is now. Times are in seconds.

const TIMEOUT = 10;
/** The next request is sent when the cluster's part has this age, shortly after the dashboard has asked for its successor. */
const POLL_AGE = 1.25;
const [PAUSE_MIN, PAUSE_MAX] = [0.5, 1];
/** The most that a connection which is always slow adds to a part's lifetime. */
const SLOWNESS_MAX = 5;
/** The dashboard counts as silent once a request has waited this long. */
const SILENCE = 1.5;

/** Returns a function that tells the time since this call. */
function stopwatch() {
  const [monotonic, wall] = [performance.now(), Date.now()];
  // The monotonic clock may stop while the machine sleeps, and the wall clock may be set back.
  return () => Math.max(performance.now() - monotonic, Date.now() - wall) / 1000;
}

/** The last response: its parts, a stopwatch from its request, its latency, and the slowness of the connection. */
let last = null;
/** A stopwatch from the request that is under way. */
let pending = null;
let hasFailed = false;
/** For each part that is outdated, a stopwatch from when that was noticed. */
const outdatedFor = new Map();

/** The part with this name as `{ value, age, isOutdated }`, or null if there is none. */
export function part(name) {
  const found = last?.parts[name];
  if (!found) return null;
  const age = found.age + last.elapsed();
  // After a stall, the dashboard may have a slightly newer sample from before it. Only one from after the stall counts.
  const isOutdated = age >= Math.min(found.lifetime + last.slowness, outdatedFor.get(name)?.() ?? Infinity);
  if (!isOutdated) outdatedFor.delete(name);
  else if (!outdatedFor.has(name)) outdatedFor.set(name, stopwatch());
  return { value: found.value, age, isOutdated };
}

export const isDisconnected = () => hasFailed || (pending !== null && pending() >= SILENCE);

/** Polls for ever. Calls `onChange` after each response or failure. */
export async function poll(onChange) {
  const elapsed = stopwatch();
  pending = elapsed;
  try {
    const response = await fetch("state.json", { signal: AbortSignal.timeout(1000 * TIMEOUT) });
    const [parts, latency] = [await response.json(), elapsed()];
    // One slow response is a stall, and two are the connection's pace.
    const slowness = Math.min(2 * Math.min(latency, last?.latency ?? 0), SLOWNESS_MAX);
    [last, hasFailed] = [{ parts, elapsed, latency, slowness }, false];
  } catch {
    hasFailed = true;
  }
  pending = null;
  const pause = hasFailed ? PAUSE_MAX : POLL_AGE - (last.parts.cluster?.age ?? POLL_AGE);
  setTimeout(poll, 1000 * Math.max(0, Math.min(Math.max(pause, PAUSE_MIN), PAUSE_MAX) - (hasFailed ? 0 : elapsed())), onChange);
  onChange();
}
