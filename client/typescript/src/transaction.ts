import { setImmediate as nextTurn } from "node:timers/promises";
import {
  amountOf,
  copyOptions,
  definedFields,
  rangeParams,
  rejectExtraOptions,
  toBuffer,
  toKey,
  toKeys,
  toName,
  toTxParams,
} from "./arguments.js";
import { completeWork, hasWork } from "./callbacks.js";
import type { Cluster } from "./cluster.js";
import {
  applyIncrement,
  type Increment,
  incrementOp,
  mergeIncrements,
  newIncrement,
  outOfBounds,
  setSum,
} from "./counters.js";
import { AwaitTracker, CancelResult, type CommitResult, PushResult, SumResult } from "./deferred.js";
import { KvdError } from "./errors.js";
import { currentFences } from "./fences.js";
import { compareKeys } from "./keys.js";
import { byKey, checkSize, readKey, readKeys } from "./reads.js";
import type { Scope } from "./scope.js";
import { SharedReads } from "./sharedreads.js";
import { requireNotLost, settledMessages } from "./taken.js";
import { type JobName, TransactionJobs, toJob, toJobs } from "./txjobs.js";
import { isWithin, ownKeyValue, readMerged } from "./txrange.js";
import type {
  Compare,
  Deferred,
  Delivered,
  Delivery,
  Expiry,
  Integer,
  JobInfo,
  JobPush,
  JobState,
  KeyRange,
  KeyValue,
  Op,
  Transaction,
  TxIncrementOptions,
  TxListOptions,
  TxnResult,
  Value,
} from "./types.js";
import { queueOf } from "./waits.js";

export type TransactionBody<T> = (tx: Transaction) => T | Promise<T>;
type BufferedPut = Expiry & { value: Buffer };

const READS = ["get", "getMany", "list", "getJob", "jobStates"] as const;
const OPERATIONS = [
  ...READS,
  "put",
  "delete",
  "increment",
  "push",
  "pushJob",
  "replaceJob",
  "putJob",
  "cancelJob",
  "ack",
] as const;

/** One run of a transaction's function. Each read adds a comparison that its result is still current. */
export class TransactionRun implements Transaction {
  readonly compares: Compare[] = [];
  readonly acks: { queue: string; id: string; message: Delivered }[] = [];
  /** Those of the call of `transact`, and of each scope in which a write was buffered. */
  readonly fences = new Set(currentFences());
  hasEnded = false;
  isCommitted = false;
  readonly #cluster: Cluster;
  readonly #scope: Scope;
  readonly #reads = new SharedReads((keys) => this.#fetch(keys));
  /** A delete is undefined. */
  readonly #writes = new Map<string, BufferedPut | undefined>();
  /** The increments of stored values. If a key is also in #writes, that write came later. */
  readonly #increments = new Map<string, Increment>();
  readonly #queueOps: Op[] = [];
  readonly #namedPushes = new Map<Op, CommitResult<boolean>>();
  readonly #jobPuts = new Map<Op, CommitResult<JobState>>();
  readonly #cancels: CancelResult[] = [];
  readonly #jobs: TransactionJobs;
  /** The errors of calls. They fail the run even if the function catches them. */
  readonly #rejections: unknown[] = [];
  readonly #awaits = new AwaitTracker();
  #pendingReads = 0;
  #wasUsedLate = false;

  constructor(cluster: Cluster, scope: Scope) {
    this.#cluster = cluster;
    this.#scope = scope;
    this.#jobs = new TransactionJobs(cluster, scope, this.compares, (added) => this.#checkSize(added));
  }

  /** Calls fn and ends the run. It fails if fn has left work behind, because the writes are then incomplete. */
  async run<T>(fn: TransactionBody<T>): Promise<T> {
    let result: unknown;
    let returned: object | undefined;
    try {
      result = fn(this.#operations());
      if (result instanceof PushResult) {
        result = result.committed;
      } else {
        result = await result;
        returned = this.#awaits.delivering;
      }
      // An await would give pending work the time to go on unnoticed.
      if (hasWork(result)) await completeWork(result);
    } finally {
      this.hasEnded = true;
    }

    // A read that needed no request is no longer pending, but the code that awaits it may be about to continue.
    const hadPendingReads = this.#pendingReads > 0 || this.#cancels.some(({ isAwaited }) => !isAwaited);
    await nextTurn();
    if (hadPendingReads || this.#pendingReads > 0 || this.#wasUsedLate) {
      throw new TypeError(
        "the transaction's function returned before its work was done, so nothing was written: await every read, and do not use forEach with an async callback",
      );
    }

    if (this.#rejections.length > 0) throw this.#rejections[0];
    if (this.#awaits.sums > (returned instanceof SumResult ? 1 : 0)) {
      throw new TypeError(
        "the result of tx.increment was awaited, but the sum is known only at the commit, so nothing was written: remove the await, return it inside an object, or read the counter with tx.get",
      );
    }
    // The caller may expect the object with `value`, which a function that is not async would have returned.
    if (returned instanceof PushResult) {
      throw new TypeError(
        'an async function has returned the result of a named push, so nothing was written: use "return await", which gives its value',
      );
    }

    // An overwritten increment is not sent, but its bounds must still hold.
    const overwritten = [...this.#increments.values()].filter(({ key }) => this.#writes.has(key));
    await Promise.all(overwritten.map((increment) => this.#sumOf(increment)));
    return result as T;
  }

  /** Returns the methods that fn may call. The failure of any of them fails the run. */
  #operations(): Transaction {
    const guarded = OPERATIONS.map((name) => {
      const isWrite = !READS.some((read) => read === name);
      const operation = (...args: unknown[]) => {
        try {
          this.#checkSize();
          if (isWrite) for (const fence of currentFences()) this.fences.add(fence);
          const result = Reflect.apply(this[name], this, args);
          return result instanceof Promise ? this.#guard(result) : result;
        } catch (error) {
          this.#rejections.push(error);
          throw error;
        }
      };
      return [name, operation];
    });
    return Object.fromEntries(guarded);
  }

  /** Stops a run that cannot commit before it reads any more. A key in both maps is one operation. */
  #checkSize(addedReads = 0): void {
    checkSize(Math.max(this.#writes.size, this.#increments.size) + this.#queueOps.length, "operations");
    checkSize(this.compares.length + addedReads, "reads");
  }

  #guard<T>(read: Promise<T>): Promise<T> {
    // The run reports the error, so it is not unhandled. This must not count as an await of a CancelResult.
    Promise.prototype.then.call(read, undefined, (error) => this.#rejections.push(error));
    return read;
  }

  async get(name: string, ...extra: never[]): Promise<KeyValue | undefined> {
    this.#requireActive();
    rejectExtraOptions("tx.get", extra);
    const key = toKey("the key", name);
    if (this.#writes.has(key)) {
      const put = this.#writes.get(key);
      return put && ownKeyValue(key, put.value);
    }
    const increment = this.#increments.get(key);
    const kv = await this.#stored(key);
    return increment ? ownKeyValue(key, applyIncrement(increment, kv)) : kv;
  }

  async getMany(names: readonly string[], ...extra: never[]): Promise<Map<string, KeyValue>> {
    this.#requireActive();
    rejectExtraOptions("tx.getMany", extra);
    const keys = toKeys(names);
    checkSize(keys.length, "keys");
    return byKey(await Promise.all(keys.map((key) => this.get(key))));
  }

  async list(range: KeyRange, options: TxListOptions = {}): Promise<KeyValue[]> {
    this.#requireActive();
    const params = toTxParams(options, "limit", "reverse", "keysOnly");
    const bounds = rangeParams(range);
    // The bounds become part of a comparison, in which they must be UTF-8.
    for (const [name, bound] of Object.entries(bounds)) toName(name, bound);
    if (bounds.end && compareKeys(String(bounds.end), String(bounds.start ?? "")) <= 0) return [];

    const own = new Map(this.#writes);
    const increments = this.#sentIncrements.filter(({ key }) => isWithin(bounds, key));
    await Promise.all(increments.map(async (sum) => own.set(sum.key, { value: await this.#sumOf(sum) })));
    const { kvs, compare, compared } = await this.#track(readMerged(this.#cluster, bounds, params, own, this.#scope));
    this.compares.push(compare);
    // A later get has a copy, because the caller may modify what it has listed.
    if (!params.keys_only)
      for (const kv of compared) this.#reads.remember(kv.key, { ...kv, value: Buffer.from(kv.value) });
    return kvs;
  }

  async getJob(queue: string, name: string, ...extra: never[]): Promise<JobInfo | undefined> {
    this.#requireActive();
    rejectExtraOptions("tx.getJob", extra);
    return this.#track(this.#jobs.jobBefore(this.#queueOps.length, toJob(queue, name)));
  }

  async jobStates(jobs: readonly (readonly [string, string])[], ...extra: never[]): Promise<JobState[]> {
    this.#requireActive();
    rejectExtraOptions("tx.jobStates", extra);
    return Promise.all(toJobs(jobs).map((job) => this.#stateBefore(this.#queueOps.length, job)));
  }

  put(name: string, value: Value, given: Expiry = {}): void {
    this.#requireActive();
    const options = copyOptions(given, ["ttl", "keepTtl", "lease"]);
    const key = toKey("the key", name);
    if (Object.values(toTxParams(options, "ttl", "keepTtl", "lease")).filter(Boolean).length > 1) {
      throw new TypeError("ttl, keepTtl and lease are mutually exclusive");
    }
    const increment = this.#writes.has(key) ? undefined : this.#increments.get(key);
    if (options.keepTtl && (increment?.ttl || increment?.ensure_ttl)) throw ttlConflict(key);

    // Only the last write of a key is sent, so it inherits the TTL that it is meant to keep.
    const expiry = options.keepTtl && this.#writes.has(key) ? this.#writes.get(key) : options;
    this.#writes.set(key, { ...expiry, value: toBuffer(value) });
  }

  delete(key: string, ...extra: never[]): void {
    this.#requireActive();
    rejectExtraOptions("tx.delete", extra);
    this.#writes.set(toKey("the key", key), undefined);
  }

  increment(name: string, ...args: [add?: Integer, options?: TxIncrementOptions]): Deferred<Integer> {
    this.#requireActive();
    const [, options = {}] = args;
    const key = toKey("the key", name);
    const sum = new SumResult(this, this.#awaits);
    this.#bufferIncrement(newIncrement(key, amountOf(args), options, sum));
    return sum;
  }

  #bufferIncrement(increment: Increment): void {
    const { key } = increment;
    if (!this.#writes.has(key)) {
      const earlier = this.#increments.get(key);
      this.#increments.set(key, earlier ? mergeIncrements(earlier, increment) : increment);
      return;
    }

    // The transaction has written the key, so it can put the sum.
    const put = this.#writes.get(key);
    const ttl = increment.ensure_ttl ?? (put ? undefined : increment.ttl);
    if (ttl && put?.keepTtl) throw ttlConflict(key);
    const expiry = put?.ttl || put?.keepTtl || put?.lease ? put : { ttl };
    this.#writes.set(key, { ...expiry, value: applyIncrement(increment, put && ownKeyValue(key, put.value)) });
  }

  push(queue: string, value: Value, options: Delivery = {}): void {
    this.#requireActive();
    const delivery = toTxParams(options, "priority", "delay", "at");
    this.#queueOps.push({ push: { queue: toName("the queue", queue), value: toBuffer(value), ...delivery } });
  }

  pushJob(queue: string, name: string, value: Value, options: Delivery = {}): JobPush {
    return this.#pushNamed(queue, name, value, options);
  }

  replaceJob(queue: string, name: string, value: Value, options: Delivery = {}): JobPush {
    return this.#pushNamed(queue, name, value, options, { replace: true });
  }

  putJob(queue: string, name: string, value: Value, options: Delivery = {}): JobPush<JobState> {
    this.#requireActive();
    const job = toJob(queue, name);
    const op = { put_job: { ...job, value: toBuffer(value), ...toTxParams(options, "priority", "delay", "at") } };
    const index = this.#queueOps.push(op) - 1;
    this.#jobs.note(job, { index, kind: "put" });
    const found = new PushResult(this, this.#awaits, () => this.#guard(this.#stateBefore(index, job)));
    this.#jobPuts.set(op, found.committed);
    return found;
  }

  cancelJob(queue: string, name: string, options: { running?: boolean } = {}): Promise<boolean> {
    this.#requireActive();
    toTxParams(options, "running");
    const { running } = options;
    const job = toJob(queue, name);
    const index = this.#queueOps.push({ cancel: running ? { ...job, running } : job }) - 1;
    this.#jobs.note(job, { index, kind: running ? "cancelRunning" : "cancel" });
    const willCancel = (state: JobState) => (running ? state !== "none" : state === "pending");
    const canceled = new CancelResult((resolve) => resolve(this.#stateBefore(index, job).then(willCancel)));
    this.#cancels.push(canceled);
    return canceled;
  }

  ack(named: string, message: Delivered, ...extra: never[]): void {
    this.#requireActive();
    rejectExtraOptions("tx.ack", extra);
    requireNotLost(message);
    const queue = queueOf(named, message);
    const id = toName("the message's ID", message.id);
    this.#queueOps.push({ ack: { queue: toName("the queue", queue), id } });
    this.#jobs.noteAck(this.#queueOps.length - 1, queue, message);
    this.acks.push({ queue, id, message });
  }

  get ops(): Op[] {
    const writes = [...this.#writes].map(([key, put]): Op => {
      if (!put) return { delete: { key } };
      return { put: definedFields({ key, value: put.value, ttl: put.ttl, keep_ttl: put.keepTtl, lease: put.lease }) };
    });
    return [...writes, ...this.#sentIncrements.map(incrementOp), ...this.#queueOps];
  }

  /** The results are in the order of `ops`. After a retry, some may be unavailable. */
  recordCommit(results: TxnResult["results"] = []): void {
    this.isCommitted = true;
    for (const { message } of this.acks) settledMessages.add(message);

    let next = this.#writes.size;
    for (const increment of this.#sentIncrements) {
      const result = results[next++]?.increment;
      if (result) setSum(increment, BigInt(result.number));
    }
    for (const op of this.#queueOps) {
      const { push, put_job } = results[next++] ?? {};
      if (push) this.#namedPushes.get(op)?.set(Boolean(push.pushed));
      if (put_job) this.#jobPuts.get(op)?.set(put_job.found);
    }
  }

  /** A node knows only the shifted bounds of merged increments, which would mean nothing to the caller. */
  restateBounds(error: unknown): unknown {
    const increment = error instanceof KvdError ? this.#increments.get(error.key ?? "") : undefined;
    return increment?.given ? outOfBounds(increment) : error;
  }

  get #sentIncrements(): Increment[] {
    return [...this.#increments.values()].filter(({ key }) => !this.#writes.has(key));
  }

  #pushNamed(queue: string, name: string, value: Value, options: Delivery, mode?: { replace: true }): JobPush {
    this.#requireActive();
    const job = toJob(queue, name);
    const op = { push: { ...job, ...mode, value: toBuffer(value), ...toTxParams(options, "priority", "delay", "at") } };
    const index = this.#queueOps.push(op) - 1;
    this.#jobs.note(job, { index, kind: "push" });
    const willPush = (state: JobState) => (mode?.replace ? state !== "taken" : state === "none");
    const pushed = new PushResult(this, this.#awaits, () => this.#guard(this.#stateBefore(index, job).then(willPush)));
    this.#namedPushes.set(op, pushed.committed);
    return pushed;
  }

  /** Returns the state in which the operation at an index of #queueOps will find a job. */
  async #stateBefore(index: number, job: JobName): Promise<JobState> {
    this.#requireActive();
    return this.#track(this.#jobs.stateBefore(index, job));
  }

  #requireActive(): void {
    if (!this.hasEnded) return;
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

  #stored(key: string): Promise<KeyValue | undefined> {
    return this.#track(this.#reads.read(key));
  }

  async #sumOf(increment: Increment): Promise<Buffer> {
    return applyIncrement(increment, await this.#stored(increment.key));
  }

  async #fetch(keys: string[]): Promise<(KeyValue | undefined)[]> {
    this.#checkSize(keys.length);
    const found =
      keys.length === 1
        ? [await readKey(this.#cluster, { key: keys[0] }, this.#scope)]
        : await readKeys(this.#cluster, keys, this.#scope).then((kvs) => keys.map((key) => kvs.get(key)));
    for (const [index, key] of keys.entries())
      this.compares.push({ key, mod_revision: found[index]?.mod_revision ?? 0 });
    return found;
  }
}

function ttlConflict(key: string): TypeError {
  return new TypeError(
    `${JSON.stringify(key)} has both a put with keepTtl and an increment with a TTL: give the put a ttl instead`,
  );
}
