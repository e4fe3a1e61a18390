import {
  amountOf,
  checkDeletedRange,
  conditionHeaders,
  copyCallOptions,
  encodeTxn,
  invalid,
  isAll,
  rangeParams,
  rejectExtraOptions,
  toBuffer,
  toCount,
  toDuration,
  toJobName,
  toKey,
  toKeys,
  toName,
  toOptions,
  toParams,
  toQuery,
  toReason,
  toRoute,
} from "./arguments.js";
import { cancelMany, endDeadLetters, purge, toMessageId } from "./bulk.js";
import { type Call, Cluster, MAX_REQUEST_MS } from "./cluster.js";
import { ignoring } from "./errors.js";
import { holdLock, type LockedWork, releaseLock, renewLock, runFenced } from "./hold.js";
import { type Page, readJob, readKey, readKeys, readPages, readRange, toJobInfo } from "./reads.js";
import { guardMissingResults } from "./responses.js";
import { readLeaseState, readLockState, readLocks } from "./states.js";
import { changesOf, firstHolder, startWatch, stoppable, streamLeaders } from "./streams.js";
import { beginAck, settledMessages } from "./taken.js";
import { runTransaction } from "./transact.js";
import type { TransactionBody } from "./transaction.js";
import type {
  BulkOptions,
  CallOptions,
  CanceledMessages,
  CancelOptions,
  Change,
  ClientOptions,
  DeadLetters,
  Deferred,
  Deleted,
  DeleteOptions,
  Delivered,
  Depth,
  Duration,
  EndedDeadLetters,
  Fence,
  FenceOptions,
  HoldOptions,
  IncrementOptions,
  Integer,
  Job,
  JobInfo,
  JobPush,
  JobState,
  KeyHistory,
  KeyRange,
  KeyValue,
  Lease,
  LeaseState,
  Listing,
  ListOptions,
  Lock,
  LockOptions,
  LockState,
  Message,
  MessageOrId,
  MessageState,
  Messages,
  NackOptions,
  Names,
  Op,
  PageOptions,
  Params,
  PopOptions,
  PushOptions,
  PutOptions,
  Queues,
  ReadOptions,
  Revision,
  SwapOptions,
  Ticket,
  Transaction,
  TtlOptions,
  TxnOptions,
  TxnResult,
  Value,
  WatchOptions,
  WorkOptions,
  Written,
} from "./types.js";
import { acquireLock, messageCall, popMessage } from "./waits.js";
import { QueueWorker } from "./worker.js";

const MAX_VERSIONS_PER_PAGE = 10_000;
const MAX_QUEUES_PER_PAGE = 1000;

/** The HTTP API omits these fields if they are 0 or false. */
function completeDepth<T extends Depth>(depth: T): T {
  return { ...depth, delayed: depth.delayed ?? 0, paused: depth.paused ?? false };
}

/**
 * A client of one cluster. It connects on demand, and its idle connections do not keep the process alive. Its lists are
 * complete unless they have a limit.
 */
export class Client {
  readonly #cluster: Cluster;

  /** A string as the second argument is the token. */
  constructor(endpoints: string[], options?: ClientOptions | string, ...extra: never[]) {
    rejectExtraOptions("Client", extra);
    this.#cluster = new Cluster(endpoints, toOptions<ClientOptions>(options, "token"));
  }

  /** Returns undefined if the key does not exist. */
  async get(key: string, options: ReadOptions = {}): Promise<KeyValue | undefined> {
    const params = { key: toKey("the key", key), ...toParams(options, "revision", "asOf", "stale") };
    return readKey(this.#cluster, params, this.#cluster.scope(options));
  }

  /** Reads up to 10,000 keys from one snapshot. The result is in their order, and omits the missing ones. */
  async getMany(keys: readonly string[], options: CallOptions = {}): Promise<Map<string, KeyValue>> {
    toParams(options);
    return readKeys(this.#cluster, toKeys(keys), this.#cluster.scope(options));
  }

  /** Returns all keys of a range in order, from one snapshot. With a limit, it returns one page. */
  async list(range: KeyRange, options: ListOptions = {}): Promise<Listing> {
    const params = toParams(options, "revision", "asOf", "stale", "limit", "token", "reverse", "keysOnly");
    return readRange(this.#cluster, { ...rangeParams(range), ...params }, this.#cluster.scope(options));
  }

  async count(range: KeyRange, options: ReadOptions = {}): Promise<number> {
    const params = { ...rangeParams(range), ...toParams(options, "revision", "asOf", "stale"), count_only: true };
    const call = { method: "GET", route: "/v1/keys", params };
    return (await this.#cluster.scan<{ count: number }>(call, this.#cluster.scope(options))).count;
  }

  /** Returns the keys and directories directly under a prefix, or the keys that contain some text. */
  async names(prefix: string, options: PageOptions & { contains?: string } = {}): Promise<Names> {
    const params = { ...rangeParams(prefix), ...toParams(options, "limit", "token", "contains") };
    if (options.contains === undefined) params.folders = true;
    const scope = this.#cluster.scope(options);
    const read = (params: Params) => this.#cluster.scan<Names>({ method: "GET", route: "/v1/keys", params }, scope);
    return readPages(read, "entries", params);
  }

  /** Returns the versions of a key, newest first. */
  async history(key: string, options: PageOptions = {}): Promise<KeyHistory> {
    return this.#pages<"versions", KeyHistory>(["history", key], "versions", options, MAX_VERSIONS_PER_PAGE);
  }

  /** A duration as the third argument is the TTL. */
  async put(key: string, value: Value, ttlOrOptions?: Duration | PutOptions, ...extra: never[]): Promise<Written> {
    rejectExtraOptions("put", extra);
    const options = toOptions<PutOptions>(ttlOrOptions, "ttl");
    const params = toParams(options, "ttl", "keepTtl", "lease", "fences", "prev", "ifRevision", "ifExists");
    return this.#write("PUT", key, params, options, toBuffer(value));
  }

  /** Writes a key only if it has this revision, where 0 means absent. Returns the new revision, or else undefined. */
  async compareAndSwap(
    key: string,
    value: Value,
    revision: number,
    ttlOrOptions?: Duration | SwapOptions,
    ...extra: never[]
  ): Promise<Written | undefined> {
    rejectExtraOptions("compareAndSwap", extra);
    const given = toOptions<SwapOptions>(ttlOrOptions, "ttl");
    const options = copyCallOptions(given, "ttl", "keepTtl", "lease", "fences", "prev");
    const ifRevision = toCount("the revision", revision);
    return this.put(key, value, { ...options, ifRevision }).catch(ignoring("condition_failed"));
  }

  /** Restarts a key's TTL, or removes it if ttl is null. Returns undefined if the key does not exist. */
  async setTtl(key: string, ttl: Duration | null, options: TtlOptions = {}): Promise<Written | undefined> {
    const params = { ttl: ttl === null ? "none" : toDuration("ttl", ttl), ...toParams(options, "prev", "ifRevision") };
    return this.#write<Written>("PATCH", key, params, options).catch(ignoring("not_found"));
  }

  async delete(key: string, options: DeleteOptions = {}): Promise<Deleted> {
    return this.#write("DELETE", key, toParams(options, "fences", "prev", "ifRevision", "ifExists"), options);
  }

  /** An empty prefix or bound is rejected: deleting every key takes `{ all: true }`. */
  async deleteRange(range: KeyRange | { all: true }, options: CallOptions = {}): Promise<Deleted> {
    const params = isAll(range) ? { all: true } : rangeParams(range as KeyRange);
    checkDeletedRange(params);
    if (Object.keys(params).length === 0) throw invalid("the range", range, "a prefix, bounds or { all: true }");
    return this.#sendBulk({ method: "DELETE", route: "/v1/keys", params }, options);
  }

  /** Adds to a counter, which starts at 0. The default amount is 1. */
  async increment(key: string, ...args: [add?: Integer, options?: IncrementOptions]): Promise<{ number: Integer }> {
    const [, options = {}] = args;
    const params = toParams(options, "min", "max", "ttl", "ensureTtl", "fences");
    return this.#write("POST", key, { add: amountOf(args), ...params }, options);
  }

  /** Executes `then` atomically if all `compares` hold, and else `otherwise`. */
  async txn(then: Op[], options: TxnOptions = {}): Promise<TxnResult> {
    toParams(options, "compares", "otherwise", "fences");
    const call = { method: "POST", route: "/v1/txn", body: encodeTxn(then, options) };
    return guardMissingResults(await this.#send<TxnResult>(call, options));
  }

  /** Runs fn as a serializable transaction. It runs again after a conflict, so it must have no other effects. */
  transact<T extends JobPush | boolean | null | undefined>(
    fn: (tx: Transaction) => T,
    options?: FenceOptions,
  ): Promise<T extends JobPush ? Deferred<boolean> : T>;
  transact<T>(fn: TransactionBody<T>, options?: FenceOptions): Promise<T>;
  transact<T>(fn: TransactionBody<T>, options: FenceOptions = {}): Promise<T> {
    return runTransaction(this.#cluster, fn, options);
  }

  /**
   * Yields every change once, in order. Once connected, it retries until a permanent error. It ends without an error
   * at its timeout, or when its signal aborts, but fails if it then still owes the `initial` keys or has not reached
   * `until`. A number as the second argument is the option `after`. With neither `after` nor `initial`, it starts at
   * this call, and later requests of this client wait for that.
   */
  watch(
    range: KeyRange | { key: string },
    afterOrOptions?: number | WatchOptions,
    ...extra: never[]
  ): AsyncGenerator<Change> {
    return this.#watch("watch", range, toOptions<WatchOptions>(afterOrOptions, "after"), extra, changesOf);
  }

  /**
   * Like `watch`, but yields all changes of a revision together, so that no transaction is seen in part. With the
   * option `initial`, the first result has all existing keys, even if there are none.
   */
  watchRevisions(
    range: KeyRange | { key: string },
    afterOrOptions?: number | WatchOptions,
    ...extra: never[]
  ): AsyncGenerator<Revision> {
    const options = toOptions<WatchOptions>(afterOrOptions, "after");
    return this.#watch("watchRevisions", range, options, extra, (revisions) => revisions);
  }

  /** To hold a lock, a lease must be granted with that lock's name. */
  async grantLease(ttl: Duration, options: CallOptions & { lock?: string } = {}): Promise<Lease> {
    const params = { ttl: toDuration("ttl", ttl), ...toParams(options, "lock") };
    return this.#send({ method: "POST", route: "/v1/leases", params }, options);
  }

  async renewLease(lease: string, options: CallOptions = {}): Promise<Lease> {
    toParams(options);
    return this.#send(
      { method: "POST", route: toRoute("leases", lease), isRepeatable: true, isRenewal: true },
      options,
    );
  }

  /** Deletes the lease's keys, and releases its locks. */
  async revokeLease(lease: string, options: CallOptions = {}): Promise<void> {
    await this.#call("DELETE", ["leases", lease], options);
  }

  async leaseState(lease: string, options: CallOptions = {}): Promise<LeaseState> {
    toParams(options);
    return readLeaseState(this.#cluster, lease, this.#cluster.scope(options));
  }

  /** Fails with "locked" after the wait. The lock is lost unless it is renewed within its TTL, as `hold` does. */
  lock(name: string, options?: LockOptions): Promise<Lock>;
  lock(name: string, ttl: Duration, wait?: Duration): Promise<Lock>;
  async lock(name: string, ttl?: Duration | LockOptions, wait?: Duration, ...extra: never[]): Promise<Lock> {
    rejectExtraOptions("lock", [wait, ...extra]);
    if (typeof ttl === "object" && wait !== undefined) throw invalid("the wait", wait, "one of the options");
    return acquireLock(this.#cluster, name, typeof ttl === "object" ? ttl : { ttl, wait });
  }

  /** Fails with "not_held" or "lease_not_found" if the lock has expired or been released, also by force. */
  async renew(lock: Lock, options: CallOptions = {}): Promise<void> {
    toParams(options);
    await renewLock(this.#cluster, lock, this.#cluster.scope(options));
  }

  async unlock(lock: Lock, options: CallOptions = {}): Promise<void> {
    toParams(options);
    await releaseLock(this.#cluster, lock, this.#cluster.scope(options));
  }

  /** Runs work in the scope of a lock of this cluster, as `hold` does, but neither renews nor releases the lock. */
  async fenced<T>(lock: Fence, work: () => T | Promise<T>, ...extra: never[]): Promise<T> {
    rejectExtraOptions("fenced", extra);
    return runFenced(this.#cluster, lock, work);
  }

  /**
   * Acquires a lock, renews it while work runs, and releases it. Stop working when the signal aborts. If the lock was
   * lost, the result is a KvdError with the reason "lock_lost", or the error that work has thrown.
   *
   * Every write that work starts is fenced by the lock, through any client of its cluster. Once the lock is lost or work
   * has ended, such a write fails with "fenced". `unfenced` opts out.
   */
  hold<T>(name: string, options: HoldOptions, work: LockedWork<T>): Promise<T>;
  hold<T>(name: string, ttl: Duration, wait: Duration, work: LockedWork<T>): Promise<T>;
  hold<T>(name: string, ...args: [HoldOptions, LockedWork<T>] | [Duration, Duration, LockedWork<T>]): Promise<T> {
    if (args.length === 3) return holdLock(this.#cluster, name, { ttl: args[0], wait: args[1] }, args[2]);
    return holdLock(this.#cluster, name, ...args);
  }

  async lockState(name: string, options: CallOptions = {}): Promise<LockState> {
    toParams(options);
    return readLockState(this.#cluster, name, this.#cluster.scope(options));
  }

  /** Returns all held locks. */
  async locks(options: CallOptions = {}): Promise<LockState[]> {
    toParams(options);
    return readLocks(this.#cluster, this.#cluster.scope(options));
  }

  /** Returns the first holder of a lock, or undefined if it has none. */
  async leader(name: string, options: CallOptions = {}): Promise<Ticket | undefined> {
    return firstHolder(await this.#call("GET", ["locks", name], options));
  }

  /** Yields the result of `leader`, now and when it changes. It can skip a brief term, and ends like `watch`. */
  observe(name: string, options: CallOptions = {}): AsyncGenerator<Ticket | undefined> {
    return stoppable(options, () => {
      toParams(options);
      const route = toRoute("locks", name);
      return (scope) => streamLeaders(this.#cluster, route, scope);
    });
  }

  /** Returns the message's `push_id`, which `cancelMessage` takes. */
  async push(queue: string, value: Value, options: PushOptions = {}): Promise<string> {
    return (await this.#push(queue, value, options)).push_id;
  }

  /** The same as `push`. */
  async enqueue(queue: string, value: Value, options: PushOptions = {}): Promise<string> {
    return this.push(queue, value, options);
  }

  /** Pushes a named message. Returns false and does nothing if one of that name is waiting, delayed or taken. */
  async pushJob(queue: string, name: string, value: Value, options: PushOptions = {}): Promise<boolean> {
    return (await this.#push(queue, value, options, { name: toJobName(name) })).pushed > 0;
  }

  /** Cancels any job of that name, and pushes this one. Returns false and does nothing if a worker has the job. */
  async replaceJob(queue: string, name: string, value: Value, options: PushOptions = {}): Promise<boolean> {
    return (await this.#push(queue, value, options, { name: toJobName(name), replace: true })).pushed > 0;
  }

  /**
   * Makes a named job run with this value: it replaces a pending job, and runs after a taken one. Returns the state
   * that it has found.
   */
  async putJob(queue: string, name: string, value: Value, options: PushOptions = {}): Promise<JobState> {
    const params = { ...toParams(options, "priority", "delay", "at"), job: toJobName(name) };
    const call = { method: "PUT", route: toRoute("queues", queue, "job"), params, body: toBuffer(value) };
    return (await this.#send<{ found: JobState }>(call, options)).found;
  }

  /** Deletes a named job. Returns false if there is none, or without the option `running`, if a worker has it. */
  async cancelJob(queue: string, name: string, options: CancelOptions = {}): Promise<boolean> {
    const params = { ...toParams(options, "running"), name: toJobName(name) };
    const call = { method: "POST", route: toRoute("queues", queue, "cancel"), params };
    return (await this.#send<{ canceled: boolean }>(call, options)).canceled;
  }

  /** Returns undefined if the name is free, as is that of a dead letter. */
  async getJob(queue: string, name: string, options: CallOptions = {}): Promise<JobInfo | undefined> {
    toParams(options);
    return toJobInfo(await readJob(this.#cluster, queue, name, this.#cluster.scope(options)));
  }

  async jobState(queue: string, name: string, options: CallOptions = {}): Promise<JobState> {
    toParams(options);
    return (await readJob(this.#cluster, queue, name, this.#cluster.scope(options))).state;
  }

  /**
   * Runs a handler for up to `concurrency` messages at a time, and renews them meanwhile. If it returns, its message is
   * acknowledged. If it throws or returns an error, the message is retried. The worker runs until its signal aborts,
   * or until a permanent error.
   */
  async work(queue: string, handler: (job: Job) => unknown, options: WorkOptions = {}): Promise<void> {
    await new QueueWorker(this.#cluster, queue, handler, options).run();
  }

  /** Returns undefined after the wait. A message is delivered again after its visibility timeout, by default 30 s. */
  async pop(queue: string, waitOrOptions?: Duration | PopOptions, ...extra: never[]): Promise<Message | undefined> {
    rejectExtraOptions("pop", extra);
    return popMessage(this.#cluster, queue, toOptions<PopOptions>(waitOrOptions, "wait"));
  }

  async ack(queue: string, message: Delivered, options: CallOptions = {}): Promise<void> {
    beginAck(message);
    await this.#send(messageCall(queue, message, "ack", toParams(options)), options);
    settledMessages.add(message);
  }

  /** Returns a message to its queue, which delivers it again after the delay. */
  async nack(
    queue: string,
    message: Delivered,
    delayOrOptions?: Duration | NackOptions,
    ...extra: never[]
  ): Promise<void> {
    rejectExtraOptions("nack", extra);
    const options = toOptions<NackOptions>(delayOrOptions, "delay");
    const call = messageCall(queue, message, "nack", toParams(options, "delay", "maxAttempts", "reason"));
    await this.#giveBack(message, { ...call, body: toReason(options.reason) }, options);
  }

  /** Returns a message to its place in the queue, without using up an attempt. */
  async release(queue: string, message: Delivered, options: CallOptions = {}): Promise<void> {
    await this.#giveBack(message, messageCall(queue, message, "release", toParams(options)), options);
  }

  /** Restarts the visibility timeout, by default with its current length, or with 30 s if that is longer. */
  async renewMessage(
    queue: string,
    message: Delivered,
    options: CallOptions & { visibility?: Duration } = {},
  ): Promise<void> {
    await this.#send(messageCall(queue, message, "renew", toParams(options, "visibility")), options);
  }

  /** Deletes a message. Fails with "not_found" if it is gone, and without `running`, with "in_flight" if it is taken. */
  async cancelMessage(queue: string, pushId: string, options: CancelOptions = {}): Promise<void> {
    await this.#sendBulk({ method: "POST", route: toRoute("queues", queue, pushId, "cancel") }, options, "running");
  }

  /** Deletes messages, and skips those that are gone. */
  async cancelMessages(
    queue: string,
    ids: readonly MessageOrId[],
    options: CancelOptions & BulkOptions = {},
  ): Promise<CanceledMessages> {
    return cancelMany(this.#cluster, queue, ids, options);
  }

  /** No worker gets a message until `resume`. Running jobs finish, and pushes continue. */
  async pause(queue: string, options: CallOptions = {}): Promise<void> {
    await this.#call("POST", ["queues", queue, "pause"], options);
  }

  async resume(queue: string, options: CallOptions = {}): Promise<void> {
    await this.#call("POST", ["queues", queue, "resume"], options);
  }

  /** Deletes all messages of a queue, and returns their number. */
  async purge(queue: string, options: CallOptions = {}): Promise<number> {
    return purge(this.#cluster, queue, options);
  }

  async depth(queue: string, options: CallOptions = {}): Promise<Depth> {
    return completeDepth<Depth>(await this.#call("GET", ["queues", queue], options));
  }

  /** Returns the queues that have messages or are paused. `prefix` selects them by name. */
  async queues(options: PageOptions & { prefix?: string } = {}): Promise<Queues> {
    const page = await this.#pages<"queues", Queues>(["queues"], "queues", options, MAX_QUEUES_PER_PAGE, "prefix");
    return { ...page, queues: page.queues.map(completeDepth) };
  }

  /** Returns messages, without taking them. */
  async messages(queue: string, state: MessageState, options: PageOptions = {}): Promise<Messages> {
    const states = ["waiting", "delayed", "taken", "dead"];
    if (!states.includes(state)) throw invalid("the state", state, `one of ${states.join(", ")}`);
    return this.#pages<"messages", Messages>(["queues", queue, state], "messages", options);
  }

  /** Requeues a dead letter, and resets its attempts. It takes a message from `messages`, or its `id`. */
  async retryDead(queue: string, message: MessageOrId, options: CallOptions = {}): Promise<void> {
    await this.#call("POST", ["queues", queue, "dead", toMessageId(message), "retry"], options);
  }

  async dropDead(queue: string, message: MessageOrId, options: CallOptions = {}): Promise<void> {
    await this.#call("DELETE", ["queues", queue, "dead", toMessageId(message)], options);
  }

  /** Like `retryDead`, for many dead letters or all. It skips those that are gone. */
  async retryDeadLetters(queue: string, ids: DeadLetters, options: BulkOptions = {}): Promise<EndedDeadLetters> {
    return endDeadLetters(this.#cluster, queue, "retry", ids, options);
  }

  async dropDeadLetters(queue: string, ids: DeadLetters, options: BulkOptions = {}): Promise<EndedDeadLetters> {
    return endDeadLetters(this.#cluster, queue, "drop", ids, options);
  }

  /** Sends any request of the HTTP API, with the same retries as the other methods. The route is relative to /v1/. */
  async request<T>(
    method: string,
    route: string,
    params: Params = {},
    body?: Value,
    options: CallOptions = {},
  ): Promise<T> {
    toParams(options);
    const [path = "", query] = toName("the route", route).split(/\?(.*)/s);
    if (route.includes("#")) throw invalid("the route", route, 'percent-encoded, with "%23" for "#"');
    const all = toQuery(route, query, params);

    const call = {
      method: toName("the method", method).toUpperCase(),
      route: `/v1/${path.replace(/[^!-~]+/g, encodeURIComponent)}`,
      params: all,
      body: body === undefined || body === null ? undefined : toBuffer(body),
      waits: all.wait !== undefined,
    };
    const scope = this.#cluster.scope(options, all.wait as Duration | undefined);
    if (scope.waitLeftMs > MAX_REQUEST_MS) throw invalid("wait", all.wait, "less than 5 minutes; or use lock or pop");
    const isScan = call.method === "GET" && ["count_only", "contains", "folders"].some((name) => name in all);
    return isScan ? this.#cluster.scan(call, scope) : this.#cluster.send(call, scope);
  }

  #watch<T>(
    method: string,
    range: KeyRange | { key: string },
    options: WatchOptions,
    extra: unknown[],
    convert: (revisions: AsyncGenerator<Revision>) => AsyncGenerator<T>,
  ): AsyncGenerator<T> {
    return stoppable(options, (limits) => {
      rejectExtraOptions(method, extra);
      const selection = rangeParams(range, ["key", "start", "end"]);
      const params = toParams(options, "after", "since", "until", "initial", "prev");
      const stream = startWatch(this.#cluster, selection, params, limits);
      return (scope) => convert(stream(scope));
    });
  }

  #send<T>(call: Call, options: CallOptions): Promise<T> {
    return this.#cluster.send(call, this.#cluster.scope(options));
  }

  /** Sends a request without parameters. */
  #call<T>(method: string, path: string[], options: CallOptions): Promise<T> {
    toParams(options);
    return this.#send({ method, route: toRoute(...path) }, options);
  }

  #write<T>(method: string, key: string, params: Params, options: DeleteOptions, body?: Buffer): Promise<T> {
    const call = { method, route: "/v1/keys", params: { key: toKey("the key", key), ...params }, body };
    return this.#send({ ...call, headers: conditionHeaders(options) }, options);
  }

  #push(queue: string, value: Value, options: PushOptions, job?: Params): Promise<{ pushed: number; push_id: string }> {
    const params = { ...toParams(options, "priority", "delay", "at"), ...job };
    return this.#send({ method: "POST", route: toRoute("queues", queue), params, body: toBuffer(value) }, options);
  }

  /** A worker must not acknowledge the job, even if the request fails or the handler does not await it. */
  #giveBack(message: Delivered, call: Call, options: CallOptions): Promise<unknown> {
    settledMessages.add(message);
    return this.#send(call, options);
  }

  #sendBulk<T>(call: Call, options: CancelOptions, ...allowed: "running"[]): Promise<T> {
    const params = { ...call.params, ...toParams(options, ...allowed) };
    return this.#send({ ...call, params, isBulk: true }, options);
  }

  #pages<F extends string, P extends Page & Record<F, unknown[]>>(
    path: string[],
    field: F,
    options: PageOptions & { prefix?: string },
    pageSize?: number,
    ...allowed: "prefix"[]
  ): Promise<P> {
    const first = toParams(options, "limit", "token", ...allowed);
    const route = toRoute(...path);
    const scope = this.#cluster.scope(options);
    return readPages(
      (params) => this.#cluster.send<P>({ method: "GET", route, params }, scope),
      field,
      first,
      pageSize,
    );
  }
}
