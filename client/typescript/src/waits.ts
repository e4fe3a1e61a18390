// Waiting for a lock or a message. Cluster.send moves a request between nodes. The loops here start a new request when
// one has ended before the caller's wait.

import { hostname } from "node:os";
import { toCount, toParams, toRoute } from "./arguments.js";
import type { Call, Cluster } from "./cluster.js";
import { hasReason } from "./errors.js";
import { KeyedWrite } from "./idempotency.js";
import type { OutageReporter } from "./outage.js";
import { Scope } from "./scope.js";
import type { Delivered, Lock, LockOptions, Message, Params, PopOptions } from "./types.js";

export const DEFAULT_LOCK_TTL = "30s";
export const CLEANUP_TIMEOUT_MS = 2_000;

export function unlockCall({ lock, token }: Lock): Call {
  return { method: "DELETE", route: toRoute("locks", lock), params: { token: toCount("the lock's token", token) } };
}

export function messageCall(queue: string, { id }: Delivered, action: string, params?: Params): Call {
  if (action === "ack") return { method: "DELETE", route: toRoute("queues", queue, id) };
  const isRenewal = action === "renew";
  return { method: "POST", route: toRoute("queues", queue, id, action), params, isRepeatable: isRenewal, isRenewal };
}

export async function acquireLock(cluster: Cluster, name: string, options: LockOptions): Promise<Lock> {
  const params = toParams(options, "ttl", "wait", "owner", "shared", "lease");
  const lostPlace = ["not_held", "request_expired"];
  // Requests with the same lease and owner share one grant, so a caller's lease gets no default owner.
  if (options.lease === undefined) {
    params.ttl ??= DEFAULT_LOCK_TTL;
    params.owner ??= `${hostname()}:${process.pid}`;
    lostPlace.push("lease_not_found");
  }

  const call = { method: "POST", route: toRoute("locks", name), params };
  const scope = cluster.scope(options, options.wait);
  for (let isLastTry = false; ; isLastTry = scope.waitLeftMs === 0) {
    try {
      return await waitOnce<Lock>(cluster, call, scope, unlockCall);
    } catch (error) {
      const keepsWaiting = hasReason(error, "locked") && scope.waitLeftMs > 0;
      const mayBeFree = hasReason(error, ...lostPlace) && !isLastTry;
      if (!keepsWaiting && !mayBeFree) throw error;
    }
    await scope.backOff(0);
  }
}

/** A worker passes its own reporter, and then also waits for a cluster that it has not reached yet. */
export async function popMessage(
  cluster: Cluster,
  queue: string,
  options: PopOptions,
  outage?: OutageReporter,
): Promise<Message | undefined> {
  const params = toParams(options, "wait", "visibility", "maxAttempts");
  const call = { method: "POST", route: toRoute("queues", queue, "pop"), params };
  const scope = cluster.scope(options, options.wait);
  if (outage) {
    scope.outage = outage;
    scope.outlastsOutages = true;
  }

  const release = (message: Message) => messageCall(queue, message, "release");
  for (;;) {
    const message = await waitOnce<Message | undefined>(cluster, call, scope, release).catch((error) => {
      // The key of a wait can expire during an outage. A message that the request has taken returns by itself.
      if (!hasReason(error, "request_expired") || scope.waitLeftMs === 0) throw error;
      return undefined;
    });
    if (message || scope.waitLeftMs === 0) return message;
    await scope.backOff(0);
  }
}

/** If the caller cancels, a retry without a wait ends the request, and reveals what has to be given back. */
async function waitOnce<T>(
  cluster: Cluster,
  call: Call,
  scope: Scope,
  undo: (got: NonNullable<T>) => Call,
): Promise<T> {
  scope.signal?.throwIfAborted();
  const write = new KeyedWrite(cluster.keys);
  const keyed = { ...call, waits: true, write };
  try {
    return await cluster.send<T>(keyed, scope);
  } catch (error) {
    if (!scope.signal?.aborted) throw error;
  }
  if (!write.isPending) throw scope.signal.reason;

  try {
    const cleanup = new Scope(CLEANUP_TIMEOUT_MS);
    const got = await cluster.send<T>(keyed, cleanup);
    if (got) await cluster.send(undo(got), cleanup);
  } catch {
    // There was no grant or delivery, or it will expire.
  }
  throw scope.signal.reason;
}
