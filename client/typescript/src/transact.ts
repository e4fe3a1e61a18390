import { setImmediate as nextTurn } from "node:timers/promises";
import {
  checkFunction,
  encodeTxn,
  formatMs,
  rangeParams,
  rejectExtraOptions,
  toBuffer,
  toKey,
  toName,
  toParams,
  toRoute,
  toTxParams,
} from "./arguments.js";
import { type Cluster, MAX_REQUEST_MS } from "./cluster.js";
import { hasReason, isRetryable, KvdError } from "./errors.js";
import { readKey } from "./reads.js";
import type { Scope } from "./scope.js";
import { ownKeyValue, readMerged } from "./txrange.js";
import type {
  Compare,
  Delivery,
  Expiry,
  FenceOptions,
  KeyRange,
  KeyValue,
  Message,
  Op,
  Transaction,
  TxListOptions,
  TxnResult,
  Value,
} from "./types.js";
import { messageCall } from "./waits.js";
import { requireNotLost, settledMessages } from "./worker.js";

export type TransactionBody<T> = (tx: Transaction) => T | Promise<T>;
type BufferedPut = Expiry & { value: Buffer };

/** One run of a transaction's function. Each read adds a comparison that its result is still current. */
class TransactionRun implements Transaction {
  readonly compares: Compare[] = [];
  readonly acks: { queue: string; message: Message }[] = [];
  readonly #cluster: Cluster;
  readonly #scope: Scope;
  readonly #reads = new Map<string, Promise<KeyValue | undefined>>();
  /** A delete is undefined. */
  readonly #writes = new Map<string, BufferedPut | undefined>();
  readonly #queueOps: Op[] = [];
  #pendingReads = 0;
  #hasEnded = false;
  #wasUsedLate = false;

  constructor(cluster: Cluster, scope: Scope) {
    this.#cluster = cluster;
    this.#scope = scope;
  }

  /** Calls fn and ends the run. It fails if fn has left work behind, because the writes are then incomplete. */
  async run<T>(fn: TransactionBody<T>): Promise<T> {
    let result: T;
    try {
      result = await fn(this);
    } finally {
      this.#hasEnded = true;
    }

    // A read that needed no request is no longer pending, but the code that awaits it may be about to continue.
    const hasPendingReads = this.#pendingReads > 0;
    await nextTurn();
    if (hasPendingReads || this.#wasUsedLate) {
      throw new TypeError(
        "the transaction's function returned before its work was done, so nothing was written: await every read, and do not use forEach with an async callback",
      );
    }
    return result;
  }

  async get(name: string, ...extra: never[]): Promise<KeyValue | undefined> {
    this.#requireActive();
    rejectExtraOptions("tx.get", extra);
    const key = toKey("the key", name);
    if (this.#writes.has(key)) {
      const put = this.#writes.get(key);
      return put && ownKeyValue(key, put.value);
    }
    if (!this.#reads.has(key)) this.#reads.set(key, this.#track(this.#read(key)));
    return this.#reads.get(key);
  }

  async list(range: KeyRange, options: TxListOptions = {}): Promise<KeyValue[]> {
    this.#requireActive();
    const params = toTxParams(options, "limit", "reverse", "keysOnly");
    const bounds = rangeParams(range);
    // The bounds become part of a comparison, in which they must be UTF-8.
    for (const [name, bound] of Object.entries(bounds)) toName(name, bound);

    const { kvs, compare } = await this.#track(readMerged(this.#cluster, bounds, params, this.#writes, this.#scope));
    this.compares.push(compare);
    return kvs;
  }

  put(name: string, value: Value, options: Expiry = {}): void {
    this.#requireActive();
    const key = toKey("the key", name);
    if (Object.values(toTxParams(options, "ttl", "keepTtl", "lease")).filter(Boolean).length > 1) {
      throw new TypeError("ttl, keepTtl and lease are mutually exclusive");
    }
    // Only the last write of a key is sent, so it inherits the TTL that it is meant to keep.
    const expiry = options.keepTtl && this.#writes.has(key) ? this.#writes.get(key) : options;
    this.#writes.set(key, { ...expiry, value: toBuffer(value) });
  }

  delete(key: string, ...extra: never[]): void {
    this.#requireActive();
    rejectExtraOptions("tx.delete", extra);
    this.#writes.set(toKey("the key", key), undefined);
  }

  push(queue: string, value: Value, options: Delivery = {}): void {
    this.#requireActive();
    const delivery = toTxParams(options, "priority", "delay");
    this.#queueOps.push({ push: { queue: toName("the queue", queue), value: toBuffer(value), ...delivery } });
  }

  ack(queue: string, message: Message, ...extra: never[]): void {
    this.#requireActive();
    rejectExtraOptions("tx.ack", extra);
    requireNotLost(message);
    this.#queueOps.push({ ack: { queue: toName("the queue", queue), id: toName("the message's ID", message.id) } });
    this.acks.push({ queue, message });
  }

  get ops(): Op[] {
    const writes = [...this.#writes].map(([key, put]): Op => {
      if (!put) return { delete: { key } };
      return { put: { key, value: put.value, ttl: put.ttl, keep_ttl: put.keepTtl, lease: put.lease } };
    });
    return [...writes, ...this.#queueOps];
  }

  #requireActive(): void {
    if (!this.#hasEnded) return;
    this.#wasUsedLate = true;
    throw new TypeError("the transaction has ended: await all of its work within its function");
  }

  async #track<T>(read: Promise<T>): Promise<T> {
    this.#pendingReads++;
    try {
      return await read;
    } finally {
      this.#pendingReads--;
    }
  }

  async #read(key: string): Promise<KeyValue | undefined> {
    const kv = await readKey(this.#cluster, { key }, this.#scope);
    this.compares.push({ key, mod_revision: kv?.mod_revision ?? 0 });
    return kv;
  }
}

export async function runTransaction<T>(cluster: Cluster, fn: TransactionBody<T>, options: FenceOptions): Promise<T> {
  checkFunction("the first argument of transact", fn);
  toParams(options, "fences");
  const { fences = [] } = options;
  const scope = cluster.scope(options);
  scope.signal?.throwIfAborted();

  let latch: string | undefined;
  for (let conflicts = 0; ; conflicts++) {
    const started = performance.now();
    const tx = new TransactionRun(cluster, scope);
    const result = tx.run(fn);
    const [{ status }] = await Promise.allSettled([result]);
    const returned = performance.now();

    // An exception may stem from reads that never held together, so it counts only if they are still current.
    const ops = status === "fulfilled" ? tx.ops : [];
    const acks = status === "fulfilled" ? tx.acks : [];
    if (ops.length + tx.compares.length + fences.length === 0 && !scope.isOver) {
      // If this fails, the latch expires.
      if (latch)
        await cluster.current.send({ method: "DELETE", route: toRoute("latches", latch) }, scope).catch(() => {});
      return result;
    }

    const body = encodeTxn(ops, { compares: tx.compares, fences });
    const commit = { method: "POST", route: "/v1/txn", params: { latch }, body, isRepeatable: ops.length === 0 };
    const { succeeded } = await cluster.send<TxnResult>(commit, scope).catch((error) => {
      if (hasReason(error, "conflict")) return { succeeded: false };
      const hasTimedOut = conflicts > 0 && scope.isOver && hasReason(error, "unavailable");
      throw hasTimedOut ? conflictError(conflicts) : error;
    });
    if (succeeded) {
      for (const { message } of acks) settledMessages.add(message);
      return result;
    }

    // Without a latch, the commit has mostly waited for its turn, and a lost client must not hold a long latch.
    const tookMs = (latch ? performance.now() : returned) - started;

    // No retry can acknowledge a message that is gone. Its renewal then fails with not_taken.
    for (const { queue, message } of acks) {
      await cluster.send(messageCall(queue, message, "renew"), scope);
    }
    latch = await acquireLatch(cluster, body, tookMs, scope);
    if (!latch) await scope.backOff(conflicts);
    scope.signal?.throwIfAborted();
    if (scope.isOver) throw conflictError(conflicts + 1);
  }
}

function conflictError(conflicts: number): KvdError {
  return new KvdError("conflict", `the transaction has timed out after ${conflicts} conflicts, and wrote nothing`);
}

/** Waits for a turn on the keys of a failed transaction. The comparisons keep a commit correct without one. */
async function acquireLatch(cluster: Cluster, body: Buffer, tookMs: number, scope: Scope): Promise<string | undefined> {
  const node = cluster.current;
  // A node of 1.3 rejects this parameter, so only a node that has dismissed the request gets it.
  let since: number | undefined;
  while (!scope.isOver) {
    // The request keeps its place for as long as the call may take, unless the node hangs.
    const patienceMs = Math.min(scope.leftMs, MAX_REQUEST_MS);
    const params = { expected: formatMs(tookMs), timeout: formatMs(patienceMs), since };
    const attempt = { method: "POST", route: "/v1/latches", params, body, patienceMs };
    try {
      return (await node.send<{ latch: string }>(attempt, scope)).latch;
    } catch (error) {
      if (isRetryable(error)) cluster.failOver(node);
      since = error instanceof KvdError && error.reason === "dismissed" ? error.revision : undefined;
      if (since === undefined) break;
    }
  }
  return undefined;
}
