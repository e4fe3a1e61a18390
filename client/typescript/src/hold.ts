import { copyCallOptions, toFence, toMs } from "./arguments.js";
import { checkCallback } from "./callbacks.js";
import { Claim } from "./claim.js";
import type { Call, Cluster } from "./cluster.js";
import { hasReason, KvdError } from "./errors.js";
import { LockScope, withFences } from "./fences.js";
import { KEY_REQUEST } from "./idempotency.js";
import { onAbort, Scope } from "./scope.js";
import type { Fence, HeldLock, HoldOptions, Lock } from "./types.js";
import {
  acquireLock,
  CLEANUP_TIMEOUT_MS,
  DEFAULT_LOCK_TTL,
  lockRenewalCall,
  TICKET_GONE,
  unlockCall,
} from "./waits.js";

export type LockedWork<T> = (held: HeldLock) => T | Promise<T>;

/** For a lock that the client knows anything about, a function that reports whether it is lost or released. */
const lossChecks = new WeakMap<Fence, () => boolean>();

function isKnownLost(lock: Fence): boolean {
  return lossChecks.get(lock)?.() ?? false;
}

export async function renewLock(cluster: Cluster, lock: Lock, scope: Scope): Promise<void> {
  await sendForLock(cluster, lock, lockRenewalCall(lock), scope);
}

export async function releaseLock(cluster: Cluster, lock: Lock, scope: Scope): Promise<void> {
  await sendForLock(cluster, lock, unlockCall(lock), scope);
  lossChecks.set(lock, () => true);
}

async function sendForLock(cluster: Cluster, lock: Lock, call: Call, scope: Scope): Promise<void> {
  try {
    await cluster.send(call, scope);
  } catch (error) {
    if (hasReason(error, ...TICKET_GONE)) lossChecks.set(lock, () => true);
    throw error;
  }
}

export async function holdLock<T>(cluster: Cluster, name: string, given: HoldOptions, work: LockedWork<T>): Promise<T> {
  const options = copyCallOptions(given, "ttl", "wait", "owner", "shared");
  checkCallback("the last argument of hold", work);
  const requested = performance.now();
  const lock = await acquireLock(cluster, name, options);

  const loss = new KvdError("lock_lost", `lock ${JSON.stringify(name)} was not renewed in time, or has been released`);
  const ttlMs = toMs("ttl", options.ttl ?? DEFAULT_LOCK_TTL);
  const claim = new Claim(cluster, lockRenewalCall(lock), ttlMs, loss);
  lossChecks.set(lock, () => claim.lost);
  const scope = new LockScope(lock, cluster.id, () => isKnownLost(lock));

  // The caller's signal tells the work to stop, but the lock is renewed until it has.
  const stop = new AbortController();
  // The listeners of the signal are part of the work, so their writes are fenced too.
  const abort = (reason: unknown) => withFences(scope.fences, () => stop.abort(reason));
  const ignoreCaller = onAbort(options.signal, abort);
  onAbort(claim.signal, abort);
  const held = {
    lock,
    signal: stop.signal,
    get lost() {
      return claim.lost;
    },
  };

  let result: T;
  let wasHeld: boolean;
  try {
    await claim.start(requested, options.signal);
    stop.signal.throwIfAborted();
    result = await scope.run(() => work(held));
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

/** Runs work in the scope of a lock that the caller renews and releases. */
export async function runFenced<T>(cluster: Cluster, lock: Fence, work: () => T | Promise<T>): Promise<T> {
  const fence = toFence(lock);
  checkCallback("the last argument of fenced", work);
  // If another process has acquired the lock, this may be the client's first request.
  if (cluster.id === undefined) await cluster.send({ ...KEY_REQUEST, isRepeatable: true }, cluster.scope());
  return new LockScope(fence, cluster.id, () => isKnownLost(lock)).run(work);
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
