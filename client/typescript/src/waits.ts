// Waiting for a lock or a message. Cluster.send moves a request between nodes. The loops here start a new request when
// one has ended before the caller's wait.

import { hostname } from "node:os";
import { toCount, toMs, toName, toParams, toRoute } from "./arguments.js";
import { RENEW_AFTER, renewalSilenceMs } from "./claim.js";
import { type Call, type Cluster, MAX_SILENT_WAIT_MS } from "./cluster.js";
import { hasReason, ignoring, KvdError } from "./errors.js";
import { KeyedWrite } from "./idempotency.js";
import { Scope } from "./scope.js";
import type { Delivered, Lock, LockOptions, Message, Params, PopOptions } from "./types.js";

export const DEFAULT_LOCK_TTL = "30s";
export const CLEANUP_TIMEOUT_MS = 2_000;
/** The limit on the messages of a pop, and on the outcomes of a settle. */
export const MAX_BATCH = 1_000;

/** The reasons with which a renewal says that a lock, or a place in its queue, is gone for good. */
export const TICKET_GONE = ["not_held", "lease_not_found"];

function processName(): string {
  return `${hostname()}:${process.pid}`;
}

export function unlockCall({ lock, token }: Lock): Call {
  return { method: "DELETE", route: toRoute("locks", lock), params: { token: toCount("the lock's token", token) } };
}

/** Unlike a renewal of the lease alone, it fails once the holder or waiter has been evicted. */
export function lockRenewalCall(lock: Lock): Call {
  const { route, params } = unlockCall(lock);
  const lease = toName("the lock's lease", lock.lease);
  return { method: "POST", route, params: { ...params, lease }, isRepeatable: true, isRenewal: true };
}

/** A worker's job may be from another queue than the application has named: a companion, or one under a prefix. */
export function queueOf(queue: string, message: Delivered): string {
  return message.queue ?? queue;
}

export function messageCall(queue: string, message: Delivered, action: string, params?: Params): Call {
  const path = ["queues", queueOf(queue, message), message.id];
  if (action === "ack") return { method: "DELETE", route: toRoute(...path) };
  const isRenewal = action === "renew";
  return { method: "POST", route: toRoute(...path, action), params, isRepeatable: isRenewal, isRenewal };
}

/** The jobs that a worker takes. With isSet, the name is a prefix. */
export type Selection = { name: string; isSet: boolean; dead?: true; maxInFlight?: number };

export function batchCall(queue: string, action: "batch/pop" | "settle", params?: Params): Call {
  const route = `${toRoute("queues", queue)}/${action}`;
  return { method: "POST", route, params: { ...params, worker: processName() } };
}

export function setCall({ name, dead }: Selection, action: "pop" | "settle", params?: Params): Call {
  const route = toRoute("queue-sets", name, action);
  return { method: "POST", route, params: { ...params, dead, worker: processName() } };
}

/** Returns a clearer error if a node of 1.5 has rejected a prefix or a limit. Only its message shows that. */
export function explainOldNode(error: unknown): unknown {
  const says = (reason: string, text: string) => hasReason(error, reason) && (error as KvdError).message.includes(text);
  if (says("not_found", "unknown endpoint /v1/queue-sets/"))
    return new KvdError("unsupported", "the node cannot serve the queues under a prefix: upgrade the cluster");
  if (says("invalid", 'no parameter "max_in_flight"'))
    return new KvdError("unsupported", "the node cannot limit the jobs in flight: upgrade the cluster");
  return error;
}

/** A grant, or with `waiting`, a place in the queue of a lock. */
type Contender = Lock & { waiting?: boolean };

export async function acquireLock(cluster: Cluster, name: string, options: LockOptions): Promise<Lock> {
  const params = toParams(options, "ttl", "wait", "owner", "shared", "lease");
  const lostPlace = ["not_held", "request_expired"];
  // Requests with the same lease and owner share one grant, so a caller's lease gets no default owner.
  if (options.lease === undefined) {
    params.ttl ??= DEFAULT_LOCK_TTL;
    params.owner ??= processName();
    lostPlace.push("lease_not_found");
  }

  // The TTL of a caller's lease is unknown, but the node renews it during each request.
  const ttlMs = toMs("ttl", params.ttl ?? DEFAULT_LOCK_TTL);
  const tryOnce = { method: "POST", route: toRoute("locks", name), params };
  const enqueue = { ...tryOnce, params: { ...params, enqueue: true }, startsWait: true };
  const release = (lock: Lock, cleanup: Scope) => cluster.send(unlockCall(lock), cleanup);
  const scope = cluster.scope(options, options.wait);
  let call: Call = toMs("wait", options.wait ?? 0) > 0 ? enqueue : tryOnce;
  for (let isLastTry = false; ; isLastTry = call === tryOnce) {
    try {
      const contender = await waitOnce<Contender>(cluster, call, scope, release);
      return contender.waiting ? await awaitGrant(cluster, contender, ttlMs, scope) : contender;
    } catch (error) {
      if (isLastTry || !hasReason(error, ...lostPlace)) throw error;
    }
    await scope.backOff(0);
    if (scope.waitLeftMs === 0) call = tryOnce;
  }
}

/** Renews a place in the queue until it holds the lock, and gives it up if the wait ends first. */
async function awaitGrant(cluster: Cluster, place: Lock, ttlMs: number, scope: Scope): Promise<Lock> {
  // A hung node must not use up the TTL.
  const pollMs = Math.min(ttlMs * RENEW_AFTER, MAX_SILENT_WAIT_MS);
  const poll = { ...lockRenewalCall(place), waits: true, pollMs, silenceMs: renewalSilenceMs(ttlMs) };
  const leave = (timeoutMs: number) =>
    cluster.send(unlockCall(place), new Scope(timeoutMs)).catch(ignoring("not_held"));

  try {
    do {
      const contender = await cluster.send<Contender>(poll, scope);
      if (!contender.waiting) return contender;
    } while (scope.waitLeftMs > 0);
  } catch (error) {
    // If this fails too, the place expires with its lease.
    if (!hasReason(error, ...TICKET_GONE)) await leave(CLEANUP_TIMEOUT_MS).catch(() => {});
    throw error;
  }

  const name = JSON.stringify(place.lock);
  await leave(Math.max(Math.min(scope.leftMs, ttlMs), CLEANUP_TIMEOUT_MS)).catch((error) => {
    throw new KvdError(
      "outcome_unknown",
      `the request for lock ${name} may stay queued until its lease expires: ${error}`,
    );
  });
  throw new KvdError("locked", `lock ${name} is still held by another client at the end of the wait`);
}

export async function popMessage(cluster: Cluster, queue: string, options: PopOptions): Promise<Message | undefined> {
  const params = toParams(options, "wait", "visibility", "maxAttempts", "maxInFlight");
  const call = {
    method: "POST",
    route: toRoute("queues", queue, "pop"),
    params: { ...params, worker: processName() },
    waits: true,
    pollMs: MAX_SILENT_WAIT_MS,
  };
  const scope = cluster.scope(options, options.wait);

  const release = (message: Message, cleanup: Scope) => cluster.send(messageCall(queue, message, "release"), cleanup);
  for (;;) {
    const message = await waitOnce<Message | undefined>(cluster, call, scope, release).catch((error) => {
      // The key of a wait can expire during an outage. A message that the request has taken returns by itself.
      if (!hasReason(error, "request_expired") || scope.waitLeftMs === 0) throw explainOldNode(error);
      return undefined;
    });
    if (message || scope.waitLeftMs === 0) return message;
    await scope.backOff(0);
  }
}

/** A shard that has had a job under a prefix, and the number with which to pop from it. */
export type Source = { shard: number; source: number };

/** Waits once for a source. */
export function findSource(cluster: Cluster, selection: Selection, scope: Scope): Promise<Source | undefined> {
  const route = toRoute("queue-sets", selection.name, "source");
  const params = { dead: selection.dead, max_in_flight: selection.maxInFlight };
  return cluster.send({ method: "GET", route, params, waits: true, pollMs: MAX_SILENT_WAIT_MS }, scope);
}

/** The visibility timeout of the messages has begun at `since` or later. For a single queue, `shard` is 0. */
export type Batch = { messages: (Message & { queue: string })[]; isAlone: boolean; since: number; shard: number };
type BatchResponse = {
  messages: (Message & { alone?: boolean })[];
  waited_ms?: number;
  queue?: string;
  shard?: number;
};

/**
 * Pops once for a worker, and waits unless that is from a source. If the caller cancels, it returns the messages that
 * have to be given back.
 */
export async function popBatch(
  cluster: Cluster,
  selection: Selection,
  params: Params,
  scope: Scope,
): Promise<Batch | undefined> {
  const { name, isSet, dead, maxInFlight } = selection;
  const limited = { ...params, max_in_flight: maxInFlight };
  const call = isSet
    ? setCall(selection, "pop", limited)
    : { ...batchCall(name, "batch/pop", { ...limited, dead }), waits: true, pollMs: MAX_SILENT_WAIT_MS };
  const started = performance.now();
  let response: BatchResponse | undefined;
  try {
    response = await waitOnce<BatchResponse | undefined>(cluster, call, scope, (late) => {
      response = late;
    });
  } catch (error) {
    // The key of a wait can expire during an outage. Messages that the request has taken return by themselves.
    if (!response && !hasReason(error, "request_expired")) throw error;
  }
  if (!response) {
    if (!isSet) await scope.backOff(0);
    return undefined;
  }

  const { messages, waited_ms = 0, queue = name, shard = 0 } = response;
  return {
    messages: messages.map((message) => Object.assign(message, { queue: message.queue ?? queue })),
    shard,
    isAlone: messages.some(({ alone }) => alone),
    since: started + waited_ms,
  };
}

/** If the caller cancels, a retry without a wait ends the request, and reveals what has to be given back. */
async function waitOnce<T>(
  cluster: Cluster,
  call: Call,
  scope: Scope,
  undo: (got: NonNullable<T>, cleanup: Scope) => unknown,
): Promise<T> {
  scope.signal?.throwIfAborted();
  const write = new KeyedWrite(cluster.keys);
  const keyed = { ...call, write };
  try {
    return await cluster.send<T>(keyed, scope);
  } catch (error) {
    if (!scope.signal?.aborted) throw error;
  }
  if (!write.isPending) throw scope.signal.reason;

  try {
    const cleanup = new Scope(CLEANUP_TIMEOUT_MS);
    const got = await cluster.send<T>(keyed, cleanup);
    if (got) await undo(got, cleanup);
  } catch {
    // There was no grant or delivery, or it will expire.
  }
  throw scope.signal.reason;
}
