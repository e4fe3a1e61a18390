// Results are the JSON objects of the HTTP API, so their fields are in snake case. Options are in camel case.

import type { KvdError } from "./errors.js";

/** A number of seconds, or text such as "500ms", "1m30s" or "7d". */
export type Duration = number | string;
/** A string is stored as UTF-8. */
export type Value = string | Uint8Array;
/** A prefix, or the keys from `start` up to but excluding `end`. */
export type KeyRange = string | { start?: string; end?: string };

export type ClientOptions = {
  token?: string;
  /** In PEM format. Without this option, the client uses `https.globalAgent`. */
  tls?: { ca?: Value; cert?: Value; key?: Value };
  /** Sends the token to other hosts without TLS, for a service mesh that encrypts the connection. */
  allowTokenInClear?: boolean;
  /** The default for `CallOptions.timeout`, except in watches. */
  timeout?: Duration;
  /** If false, the client starts at the first endpoint instead of a random one. */
  randomize?: boolean;
  /** Is told when a watch or a wait reaches no node, once per outage and cause. The default prints the message. */
  onOutage?: (error: KvdError) => void;
};
export type CallOptions = {
  /** Limits the call with all its retries, in addition to any `wait`. The default is 45 s, or 10 s with a wait. */
  timeout?: Duration;
  /** Cancels the call. A canceled write may have been applied. */
  signal?: AbortSignal;
};

/** A counter is a bigint only beyond 2^53, where a number would be rounded. */
export type Integer = number | bigint;

export type KeyValue = {
  /** Each byte that is not UTF-8 is a lone surrogate. The client accepts such a string as a key. */
  key: string;
  /** Is present only if the key is not UTF-8. */
  key_base64?: string;
  /** Is absent only with the option `keysOnly`. */
  value: Uint8Array;
  /** Is absent if the value is not UTF-8. */
  text?: string;
  value_base64?: string;
  create_revision?: number;
  mod_revision: number;
  version: number;
  lease?: string;
  ttl_ms?: number;
  left_ms?: number;
  staleness_ms?: number;
};
export type Change = KeyValue & { type: "put" | "delete"; prev?: KeyValue; initial?: boolean; expired?: boolean };
/** All changes of one revision, or with `initial`, all keys that existed at that revision. */
export type Revision = { revision: number; changes: Change[]; initial: boolean };
/** Pass `revision` to `watch` to get every later change. */
export type Listing = { kvs: KeyValue[]; revision: number; next_token?: string; staleness_ms?: number };
export type KeyHistory = { versions: (Change & { time: string })[]; more: boolean; next_token?: string };
export type Names = { entries: { key: string; folder: boolean }[]; next_token?: string };
export type Written = { revision: number; prev?: KeyValue };
export type Deleted = Written & { deleted: number };

/** A revision, a timestamp, an age, or "now". */
export type PointInTime = Date | Duration;
export type ReadOptions = CallOptions & { revision?: number; asOf?: PointInTime; stale?: boolean };
/** `token` is the `next_token` of the previous page. */
export type PageOptions = CallOptions & { limit?: number; token?: string };
export type ListOptions = ReadOptions & PageOptions & { reverse?: boolean; keysOnly?: boolean };
export type FenceOptions = CallOptions & { fences?: Fence[] };
/** A failed condition is the error "condition_failed". Revision 0 means that the key is absent. */
export type Conditions = { ifRevision?: number; ifExists?: boolean };
/** Without one of these, a put makes its key permanent. */
export type Expiry = { ttl?: Duration; keepTtl?: boolean; lease?: string };
export type SwapOptions = FenceOptions & Expiry & { prev?: boolean };
export type PutOptions = SwapOptions & Conditions;
export type DeleteOptions = FenceOptions & Conditions & { prev?: boolean };
export type TtlOptions = CallOptions & { ifRevision?: number; prev?: boolean };
/** `ttl` applies only to a new counter, and `ensureTtl` to any counter without a TTL. */
type CounterExpiry = { ttl?: Duration; ensureTtl?: Duration };
/** A sum below `min` or above `max` is the error "out_of_bounds", and nothing is written. */
export type IncrementOptions = FenceOptions & CounterExpiry & { min?: Integer; max?: Integer };
export type TxIncrementOptions = CounterExpiry & { min?: Integer; max?: Integer };
/** A watch starts `after` a revision, with the `initial` keys, or else at its call. */
export type WatchOptions = CallOptions & {
  after?: number;
  since?: PointInTime;
  until?: PointInTime;
  initial?: boolean;
  prev?: boolean;
};

export type Lease = { lease: string; ttl_s: number };
export type LeaseState = {
  lease: string;
  ttl_s?: number;
  left_s: number;
  keys?: string[];
  locks?: string[];
};
export type Fence = { lock: string; token: number; lease?: string };
export type Lock = { lock: string; token: number; lease: string };
/** A holder of a lock, or a waiter. */
export type Ticket = {
  token: number;
  held: boolean;
  owner: string;
  shared?: boolean;
  lease?: string;
  value: Uint8Array;
  text?: string;
};
export type LockState = { lock: string; queue: Ticket[]; waiting: number; delayed?: boolean };
/** The defaults are a TTL of 30 s, no wait, and "HOST:PID" as the owner. `wait` can be Infinity. */
export type HoldOptions = CallOptions & { ttl?: Duration; wait?: Duration; owner?: string; shared?: boolean };
export type LockOptions = HoldOptions & { lease?: string };
/** A lock that `Client.hold` renews. */
export type HeldLock = {
  /** Its token is for other systems. Writes to kvd within `hold` need no explicit fence. */
  readonly lock: Lock;
  /**
   * Aborts before the lock can expire, unless the event loop is blocked. It also aborts at the release, and with the
   * signal that was passed to `hold`.
   */
  readonly signal: AbortSignal;
  /** Reads the clock, so it is also correct while the event loop is blocked. */
  readonly lost: boolean;
};

export type Message = {
  id: string;
  push_id?: string;
  value: Uint8Array;
  text?: string;
  value_base64: string;
  attempts: number;
  priority?: number;
  name?: string;
  /** Why its last attempt has failed. */
  reason?: string;
  /** Only a worker's job has it: the queue that has delivered it. For a dead letter, that is the companion. */
  queue?: string;
};
/** A message as an argument, which needs no value. */
export type Delivered = Omit<Message, "value">;
/** A message that `Client.work` renews. Its signal aborts at the time limit, after the grace, or when it is lost. */
export type Job = Message & { queue: string; readonly signal: AbortSignal; readonly lost: boolean };
export type MessageState = "waiting" | "delayed" | "taken" | "dead";
/** A pending job is waiting or delayed. */
export type JobState = "none" | "pending" | "taken";
/** `due` is when a delay ends, in RFC 3339. */
type JobContents = { value: Uint8Array; text?: string; value_base64: string; priority: number; due?: string };
export type JobInfo = JobContents & {
  state: "pending" | "taken";
  /** Is absent while a job that was put during a run has not joined its queue. */
  push_id?: string;
  attempts: number;
  /** When it entered its state. */
  since: string;
  /** The HOST:PID that has it. */
  worker?: string;
  /** Why its last attempt has failed. */
  reason?: string;
  /** The worker of that attempt. */
  failed_by?: string;
  /** The job that `putJob` has left to run after this one. */
  next?: JobContents;
  /** Changes with the job. The comparison `job` of a `txn` takes it. */
  mod_revision: number;
};
/** With `running`, a cancel also deletes a job that a worker has, which aborts its handler. */
export type CancelOptions = CallOptions & { running?: boolean };
/** With the `revision` of a depth or a list as `upToRevision`, a call leaves the messages that have changed since. */
export type BulkOptions = CallOptions & { upToRevision?: number };
/** `in_flight` has the IDs that were left because a worker has them, and `changed` those that `upToRevision` left. */
export type CanceledMessages = { canceled: number; in_flight: string[]; changed?: string[] };
export type MessageOrId = { id: string } | string;
/** Some dead letters, or all of them. */
export type DeadLetters = readonly MessageOrId[] | { all: true };
/** `name_in_use` has the IDs that a retry has left because another job has their name. */
export type EndedDeadLetters = { count: number; name_in_use: string[] };
export type Messages = {
  /**
   * `worker` is the HOST:PID that has a taken message, and `failed_by` that of the failure that `reason` describes.
   * `expired` marks a taken message whose visibility timeout has expired.
   */
  messages: (Message & { since?: string; due?: string; worker?: string; failed_by?: string; expired?: boolean })[];
  next_token?: string;
  /** For `upToRevision`. */
  revision: number;
};
export type QueueStatus = "paused" | "no_worker" | "failing" | "behind" | "ok";
export type Depth = {
  waiting: number;
  taken: number;
  dead: number;
  delayed: number;
  paused: boolean;
  oldest_age_s?: number;
  /** Why the queue is late. A node of 1.5 omits it. */
  status?: QueueStatus;
  /** The reason, the worker and the time of a recent failure. */
  last_error?: string;
  failed_by?: string;
  failed_at?: string;
  /** For `upToRevision`. */
  revision: number;
};
export type Queues = { queues: (Depth & { queue: string })[]; more: boolean; next_token?: string };
/** A message is due after `delay`, or `at` a time. A past time means now. */
export type Delivery = { priority?: number; delay?: Duration; at?: Date };
export type PushOptions = CallOptions & Delivery;
export type PopOptions = CallOptions & {
  wait?: Duration;
  visibility?: Duration;
  maxAttempts?: number;
  maxInFlight?: number;
};
/** The message keeps the first 1,024 bytes of `reason`. */
export type NackOptions = CallOptions & { delay?: Duration; maxAttempts?: number; reason?: string };
export type WorkOptions = {
  /** Stops the worker once its running jobs have ended. A handler that gives up early must fail. */
  signal?: AbortSignal;
  /** How many handlers run at a time. The default is 1. */
  concurrency?: number;
  /** How long a handler may run before it is aborted, and its job fails. By default, there is no limit. */
  timeout?: Duration;
  /** How long handlers may run after a stop, before they are aborted and their jobs released. The default is 20 s. */
  grace?: Duration;
  /** How long the job of a crashed worker stays hidden. The default is 30 s. */
  visibility?: Duration;
  /** After this many failures, a job becomes a dead letter. By default, there is no limit. */
  maxAttempts?: number;
  /** The delay after a job's first failure (1 s), which has jitter, and doubles up to `maxBackoff` (5 minutes). */
  backoff?: Duration;
  maxBackoff?: Duration;
  /** Runs the handler for the queue's dead letters instead of its messages. */
  dead?: boolean;
  /** Serves all queues whose names begin with the given one. They take turns, and each job has its `queue`. */
  asPrefix?: boolean;
  /** Takes a job only while its queue has fewer in flight, with all workers together. By default, there is no limit. */
  maxInFlight?: number;
  /** Gets the errors that the worker survives. By default, they go to `console.error`. */
  onError?: (error: unknown, message?: Message) => void;
};

type TxnKey = { key: string } | { key_base64: string };
type TxnRange = { prefix: string } | { start: string; end?: string } | { end: string };
type TxnValue = { text: string } | { value: Value } | { value_base64: string };
type TxnMetadata = { version: number } | { mod_revision: number } | { create_revision: number } | { lease: string };
export type Compare =
  | (TxnKey & { op?: "=" | "!=" | "<" | ">" } & (TxnValue | TxnMetadata))
  | (TxnRange & { none_newer: number; count?: number })
  | { job: { queue: string; name: string; state: JobState; has_next?: boolean; mod_revision?: number } };
export type Op =
  | { put: TxnKey & TxnValue & { ttl?: Duration; keep_ttl?: boolean; lease?: string; prev?: boolean } }
  | { increment: TxnKey & { add: Integer; min?: Integer; max?: Integer; ttl?: Duration; ensure_ttl?: Duration } }
  | { get: TxnKey }
  | { delete: (TxnKey & { prev?: boolean }) | TxnRange | { all: true } }
  | { range: TxnRange & { limit?: number; reverse?: boolean; keys_only?: boolean; count_only?: boolean } }
  | { push: { queue: string; name?: string; replace?: boolean } & TxnValue & Delivery }
  | { cancel: { queue: string; name: string; running?: boolean } }
  | { put_job: { queue: string; name: string } & TxnValue & Delivery }
  | { job_state: { queue: string; name: string } }
  | { ack: { queue: string; id: string } };
export type TxnOptions = FenceOptions & { compares?: Compare[]; otherwise?: Op[] };
export type TxnResult = {
  succeeded: boolean;
  revision: number;
  results: {
    get?: { kv: KeyValue | null };
    put?: { prev?: KeyValue };
    delete?: { deleted?: number; prev?: KeyValue };
    range?: { kvs?: KeyValue[]; count?: number; more?: boolean };
    increment?: { number: Integer };
    push?: { pushed?: number; found?: JobState };
    cancel?: { canceled: boolean; found: JobState };
    put_job?: { found: JobState };
    job_state?: { state: JobState; push_id?: string; has_next?: boolean };
    /** Why the result is missing. Reading it then throws "answer_lost". */
    error?: string;
  }[];
};
export type TxListOptions = { limit?: number; reverse?: boolean; keysOnly?: boolean };
/** The result of a write. Return it from the function of `transact`, and then read its value. */
export type Deferred<T> = { readonly value: T };
/** The result of a named push. Awaiting it reads the job, so that a change of its state causes a conflict. */
export type JobPush<T = boolean> = Deferred<T> & PromiseLike<T>;
/**
 * Reads see the transaction's own writes, with revision 0. Writes are buffered until the commit. If a call fails,
 * nothing is written, even if the function catches the error.
 */
export type Transaction = {
  get(key: string): Promise<KeyValue | undefined>;
  /** Like `get` for each key, but in one request. The result omits the missing keys. */
  getMany(keys: readonly string[]): Promise<Map<string, KeyValue>>;
  list(range: KeyRange, options?: TxListOptions): Promise<KeyValue[]>;
  /** A change of the job causes a conflict. The call must precede any operation on that job. */
  getJob(queue: string, name: string): Promise<JobInfo | undefined>;
  /** Returns the state for each pair of a queue and a name. One request reads all, also for later calls on them. */
  jobStates(jobs: readonly (readonly [queue: string, name: string])[]): Promise<JobState[]>;
  put(key: string, value: Value, options?: Expiry): void;
  delete(key: string): void;
  /** Does not read the counter, so concurrent increments do not conflict. The result is the sum. */
  increment(key: string, add?: Integer, options?: TxIncrementOptions): Deferred<Integer>;
  push(queue: string, value: Value, options?: Delivery): void;
  /** The result is false if the name was in use, which does not fail the commit. */
  pushJob(queue: string, name: string, value: Value, options?: Delivery): JobPush;
  /** The result is false if a worker had the job, which does not fail the commit. */
  replaceJob(queue: string, name: string, value: Value, options?: Delivery): JobPush;
  /** The result is the state that the put has found. */
  putJob(queue: string, name: string, value: Value, options?: Delivery): JobPush<JobState>;
  /** Returns whether the commit will delete the job. This is a read, so a pop of the job causes a conflict. */
  cancelJob(queue: string, name: string, options?: { running?: boolean }): Promise<boolean>;
  ack(queue: string, message: Delivered): void;
};

export type Params = Record<string, string | number | bigint | boolean | string[] | undefined>;
