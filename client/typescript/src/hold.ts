import { copyCallOptions, toMs, toRoute } from "./arguments.js";
import { checkCallback, completeWork } from "./callbacks.js";
import { Claim } from "./claim.js";
import type { Cluster } from "./cluster.js";
import { hasReason, KvdError } from "./errors.js";
import { onAbort, Scope } from "./scope.js";
import type { HeldLock, HoldOptions, Lock } from "./types.js";
import { acquireLock, CLEANUP_TIMEOUT_MS, DEFAULT_LOCK_TTL, unlockCall } from "./waits.js";

export type LockedWork<T> = (held: HeldLock) => T | Promise<T>;

export async function holdLock<T>(cluster: Cluster, name: string, given: HoldOptions, work: LockedWork<T>): Promise<T> {
  const options = copyCallOptions(given, "ttl", "wait", "owner", "shared");
  checkCallback("the last argument of hold", work);
  const requested = performance.now();
  const lock = await acquireLock(cluster, name, options);

  const renewal = { method: "POST", route: toRoute("leases", lock.lease) };
  const loss = new KvdError("lock_lost", `lock ${JSON.stringify(name)} was not renewed in time, or has been released`);
  const ttlMs = toMs("ttl", options.ttl ?? DEFAULT_LOCK_TTL);
  const claim = new Claim(cluster, renewal, ttlMs, loss, (scope) => isLockReleased(cluster, lock, scope));

  // The caller's signal tells the work to stop, but the lock is renewed until it has.
  const stop = new AbortController();
  const ignoreCaller = onAbort(options.signal, (reason) => stop.abort(reason));
  onAbort(claim.signal, (reason) => stop.abort(reason));

  let result: T;
  let wasHeld: boolean;
  try {
    await claim.start(requested, options.signal);
    stop.signal.throwIfAborted();
    result = await work({
      lock,
      signal: stop.signal,
      get lost() {
        return claim.lost;
      },
    });
    await completeWork(result);
  } catch (error) {
    // Node's own functions wrap the reason of an aborted signal.
    throw stop.signal.aborted && error instanceof Error && error.cause === stop.signal.reason ? error.cause : error;
  } finally {
    ignoreCaller();
    wasHeld = await releaseClaim(cluster, lock, claim, options);
  }
  if (!wasHeld) throw loss;
  return result;
}

/** A forced release leaves the lease alive, but without its lock. After an error, the next renewal checks again. */
async function isLockReleased(cluster: Cluster, lock: Lock, scope: Scope): Promise<boolean> {
  try {
    const query = { method: "GET", route: toRoute("leases", lock.lease) };
    const { locks } = await cluster.current.send<{ locks: string[] }>(query, scope);
    return locks.length === 0;
  } catch {
    return false;
  }
}

/** Returns whether the lock was held until now. If the release fails, the lock expires instead. */
async function releaseClaim(cluster: Cluster, lock: Lock, claim: Claim, { timeout }: HoldOptions): Promise<boolean> {
  const leftMs = claim.end();
  const scope = new Scope(Math.min(Math.max(leftMs, CLEANUP_TIMEOUT_MS), cluster.scope({ timeout }).leftMs));
  try {
    await cluster.send({ ...unlockCall(lock), silenceMs: claim.silenceMs }, scope);
  } catch (error) {
    if (hasReason(error, "not_held")) return false;
  }
  return leftMs > 0;
}
