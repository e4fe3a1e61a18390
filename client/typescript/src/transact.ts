import { isUtf8 } from "node:buffer";
import { checkFunction, encodeTxn, formatMs, toBuffer, toName, toParams, toRoute } from "./arguments.js";
import type { Cluster } from "./cluster.js";
import { hasReason, isRetryable, KvdError } from "./errors.js";
import { readKey, readRange } from "./reads.js";
import type { Scope } from "./scope.js";
import type {
  Compare,
  Delivery,
  Expiry,
  FenceOptions,
  KeyValue,
  Message,
  Op,
  Transaction,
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
  #hasEnded = false;

  constructor(cluster: Cluster, scope: Scope) {
    this.#cluster = cluster;
    this.#scope = scope;
  }

  async get(name: string): Promise<KeyValue | undefined> {
    const key = this.#check("the key", name);
    if (this.#writes.has(key)) return this.#written(key);
    if (!this.#reads.has(key)) this.#reads.set(key, this.#read(key));
    return this.#reads.get(key);
  }

  async list(name: string): Promise<KeyValue[]> {
    const prefix = this.#check("the prefix", name);
    const { kvs, revision } = await readRange(this.#cluster, { prefix }, this.#scope);
    this.compares.push({ prefix, none_newer: revision, count: kvs.length });

    const own = [...this.#writes.keys()].filter((key) => key.startsWith(prefix));
    const merged = [
      ...kvs.filter(({ key }) => !this.#writes.has(key)),
      ...own.flatMap((key) => this.#written(key) ?? []),
    ];
    const keyBytes = (kv: KeyValue) => (kv.key_base64 ? Buffer.from(kv.key_base64, "base64") : Buffer.from(kv.key));
    return merged.sort((a, b) => keyBytes(a).compare(keyBytes(b)));
  }

  put(name: string, value: Value, options: Expiry = {}): void {
    const key = this.#check("the key", name);
    if (Object.values(toParams(options, "ttl", "keepTtl", "lease")).filter(Boolean).length > 1) {
      throw new TypeError("ttl, keepTtl and lease are mutually exclusive");
    }
    // Only the last write of a key is sent, so it inherits the TTL that it is meant to keep.
    const expiry = options.keepTtl && this.#writes.has(key) ? this.#writes.get(key) : options;
    this.#writes.set(key, { ...expiry, value: toBuffer(value) });
  }

  delete(key: string): void {
    this.#writes.set(this.#check("the key", key), undefined);
  }

  push(queue: string, value: Value, options: Delivery = {}): void {
    const delivery = toParams(options, "priority", "delay");
    this.#queueOps.push({ push: { queue: this.#check("the queue", queue), value: toBuffer(value), ...delivery } });
  }

  ack(queue: string, message: Message): void {
    requireNotLost(message);
    this.#queueOps.push({
      ack: { queue: this.#check("the queue", queue), id: toName("the message's ID", message.id) },
    });
    this.acks.push({ queue, message });
  }

  /** Returns the writes. */
  end(): Op[] {
    this.#hasEnded = true;
    const writes = [...this.#writes].map(([key, put]): Op => {
      if (!put) return { delete: { key } };
      return { put: { key, value: put.value, ttl: put.ttl, keep_ttl: put.keepTtl, lease: put.lease } };
    });
    return [...writes, ...this.#queueOps];
  }

  #check(what: string, name: string): string {
    if (this.#hasEnded) throw new TypeError("the transaction has ended: await all of its work within its function");
    return toName(what, name);
  }

  async #read(key: string): Promise<KeyValue | undefined> {
    const kv = await readKey(this.#cluster, { key }, this.#scope);
    this.compares.push({ key, mod_revision: kv?.mod_revision ?? 0 });
    return kv;
  }

  #written(key: string): KeyValue | undefined {
    const value = this.#writes.get(key)?.value;
    if (!value) return undefined;
    const text = isUtf8(value) ? value.toString() : undefined;
    return { key, text, value_base64: value.toString("base64"), mod_revision: 0, version: 0 };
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
    const result = (async () => fn(tx))();
    const [{ status }] = await Promise.allSettled([result]);

    // An exception may stem from reads that never held together, so it counts only if they are still current.
    const writes = tx.end();
    const ops = status === "fulfilled" ? writes : [];
    const acks = status === "fulfilled" ? tx.acks : [];
    if (ops.length + tx.compares.length + fences.length === 0 && !scope.isOver) {
      // If this fails, the latch expires.
      if (latch)
        await cluster.current.send({ method: "DELETE", route: toRoute("latches", latch) }, scope).catch(() => {});
      return result;
    }

    const body = encodeTxn(ops, { compares: tx.compares, fences });
    const commit = { method: "POST", route: "/v1/txn", params: { latch }, body, isRead: ops.length === 0 };
    const { succeeded } = await cluster.send<TxnResult>(commit, scope).catch((error) => {
      if (hasReason(error, "conflict")) return { succeeded: false };
      const hasTimedOut = conflicts > 0 && scope.isOver && hasReason(error, "unavailable");
      throw hasTimedOut ? conflictError(conflicts) : error;
    });
    if (succeeded) {
      for (const { message } of acks) settledMessages.add(message);
      return result;
    }

    // No retry can acknowledge a message that is gone. Its renewal then fails with not_taken.
    const tookMs = performance.now() - started;
    for (const { queue, message } of acks) {
      await cluster.send({ ...messageCall(queue, message, "renew"), isRead: true }, scope);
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
  const params = { expected: formatMs(tookMs) };
  try {
    return (await node.send<{ latch: string }>({ method: "POST", route: "/v1/latches", params, body }, scope)).latch;
  } catch (error) {
    if (isRetryable(error)) cluster.failOver(node);
    return undefined;
  }
}
