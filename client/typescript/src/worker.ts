// Runs a handler for the messages of a queue, or of all under a prefix. One pop at a time requests as many jobs as
// handlers are free.

import { setImmediate as nextTurn } from "node:timers/promises";
import {
  checkFunction,
  checkOptions,
  formatMs,
  invalid,
  toCount,
  toFlag,
  toMaxInFlight,
  toMs,
  toRoute,
} from "./arguments.js";
import { checkCallback, completeWork, hasWork } from "./callbacks.js";
import type { Cluster } from "./cluster.js";
import { ATTEMPT_TIMEOUT_MS } from "./endpoint.js";
import { hasReason, KvdError } from "./errors.js";
import { describeFailure, GiveUp, isError, Snooze } from "./failures.js";
import { Feeds } from "./feeds.js";
import { currentFences, withFences } from "./fences.js";
import { Isolation } from "./isolation.js";
import type { OutageReporter } from "./outage.js";
import { atTime, onAbort, pause, Scope } from "./scope.js";
import { isTransient, type Outcome, Settler, WORKER_RETRY_MS } from "./settler.js";
import { TakenJob } from "./taken.js";
import type { Job, Message, WorkOptions } from "./types.js";
import { type Batch, explainOldNode, findSource, MAX_BATCH, popBatch, type Selection } from "./waits.js";

/** How long after the grace a stopping worker waits for its last outcomes to be confirmed. */
const LAST_SETTLE_MS = ATTEMPT_TIMEOUT_MS;
/** How long a shutdown waits for the aborted handlers of named jobs. */
const STOP_WAIT_MS = 3_000;
const ACK: Outcome = { outcome: "ack" };
const RELEASE: Outcome = { outcome: "release" };

/** The outcome that undoes a delivery. */
function releaseOf({ isAlone }: TakenJob): Outcome {
  return isAlone ? { ...RELEASE, alone: true } : RELEASE;
}

/** The outcome that undoes a delivery, but leaves its job in flight for some time. */
function hiddenRelease(delayMs: number): Outcome {
  return { ...RELEASE, alone: true, delay: formatMs(delayMs) };
}

function workerSettings(queue: string, options: WorkOptions) {
  const limits = ["concurrency", "timeout", "grace", "visibility", "maxAttempts", "backoff", "maxBackoff"];
  checkOptions(options, ["signal", ...limits, "dead", "asPrefix", "maxInFlight", "onError"]);
  toRoute("queues", queue);
  const selection: Selection = {
    name: String(queue),
    isSet: toFlag("asPrefix", options.asPrefix ?? false) ?? false,
    dead: toFlag("dead", options.dead ?? false),
    maxInFlight: options.maxInFlight === undefined ? undefined : toMaxInFlight("maxInFlight", options.maxInFlight),
  };
  const backoffMs = toMs("backoff", options.backoff ?? 1);
  const settings = {
    signal: new Scope(0, options.signal).signal,
    concurrency: toCount("concurrency", options.concurrency ?? 1),
    timeoutMs: toMs("timeout", options.timeout ?? Infinity),
    graceMs: toMs("grace", options.grace ?? 20),
    visibilityMs: toMs("visibility", options.visibility ?? 30),
    maxAttempts: options.maxAttempts === undefined ? undefined : toCount("maxAttempts", options.maxAttempts),
    selection,
    backoffMs,
    maxBackoffMs: toMs("maxBackoff", options.maxBackoff ?? Math.max(300, backoffMs / 1000)),
    onError: options.onError ?? ((error: unknown, message?: Message) => printWorkerError(selection, error, message)),
  };

  checkFunction("onError", settings.onError);
  if (settings.concurrency === 0) throw invalid("concurrency", options.concurrency, "at least 1");
  if (settings.timeoutMs === 0) throw invalid("timeout", options.timeout, "positive, or Infinity for no limit");
  if (settings.visibilityMs < 1000) throw invalid("visibility", options.visibility, "at least 1 second");
  if (settings.visibilityMs === Infinity) throw invalid("visibility", Infinity, "a finite duration");
  if (Math.max(backoffMs, settings.maxBackoffMs) === Infinity)
    throw invalid("the backoff", Infinity, "a finite duration");
  return settings;
}

function printWorkerError({ name, isSet }: Selection, error: unknown, message?: Message): void {
  const queue = isSet ? (message?.queue ?? name) : name;
  const id = message && (message.name ?? message.push_id ?? message.id);
  const job = message ? `, job ${JSON.stringify(id)}, attempt ${message.attempts}` : "";
  // The stack of an abort would show only the worker's own code.
  const isAbort = hasReason(error, "not_taken", "time_limit");
  console.error("kvd: worker of queue %j%s:", queue, job, isAbort ? (error as KvdError).message : error);
}

export class QueueWorker {
  readonly #cluster: Cluster;
  readonly #handler: (job: Job) => unknown;
  readonly #settings: ReturnType<typeof workerSettings>;
  readonly #outage: OutageReporter;
  readonly #settler: Settler;
  readonly #isolation: Isolation;
  /** Only for a prefix. */
  readonly #feeds?: Feeds;
  readonly #stop = new AbortController();
  /** Those of the call of `work`. Timers and signals can lead to the application's callbacks from any other scope. */
  readonly #fences = currentFences();

  /** The number of handlers that have not returned, even if they were aborted. */
  #running = 0;
  /** The jobs of those that were not aborted. */
  readonly #active = new Set<TakenJob>();
  /** The named jobs of those that were aborted, with the outcomes that wait for them. */
  readonly #windingDown = new Map<TakenJob, { outcome: Outcome; cancelTimer(): void }>();
  /** What has ended the worker, if not its signal. */
  #failure?: { error: unknown };
  /** Makes #until check its condition again. */
  #wake = () => {};

  constructor(cluster: Cluster, queue: string, handler: (job: Job) => unknown, options: WorkOptions) {
    checkCallback("the handler", handler);
    this.#cluster = cluster;
    this.#handler = handler;
    this.#settings = workerSettings(queue, options);
    this.#outage = cluster.newOutageReporter((error) => this.#report(error));
    this.#settler = new Settler(cluster, this.#settings.selection, this.#settings.visibilityMs, this.#outage, {
      onLoss: (taken, error, isMissing) => this.#recordLoss(taken, error, isMissing),
      onUnsettled: ({ job }, error) => this.#report(error, job),
      onPermanentError: (error) => this.#fail(error),
      onProgress: () => this.#wake(),
    });
    this.#isolation = new Isolation(this.#settler, this.#settings.visibilityMs, this.#settings.maxAttempts);

    const { selection } = this.#settings;
    const search = () => this.#request(Infinity, (scope) => findSource(cluster, selection, scope));
    if (selection.isSet) this.#feeds = new Feeds(search, () => this.#wake());
  }

  async run(): Promise<void> {
    let cancelShutdown = () => {};
    onAbort(this.#stop.signal, () => {
      this.#feeds?.close();
      cancelShutdown = this.#beginShutdown();
    });
    const ignoreCaller = onAbort(this.#settings.signal, () => this.#stop.abort());

    this.#feeds?.search();
    while (!this.#isStopping) {
      await this.#until(() => this.#isStopping || this.#mayPop);
      if (this.#isStopping) break;
      const batch = await (this.#feeds ? this.#popInTurn(this.#feeds) : this.#pop(this.#popCount));
      if (batch) await this.#dispatch(batch);
    }
    await this.#until(() => this.#isIdle);

    ignoreCaller();
    cancelShutdown();
    this.#settler.close();
    if (this.#failure) throw this.#failure.error;
  }

  get #isStopping(): boolean {
    return this.#stop.signal.aborted;
  }

  get #freeHandlers(): number {
    return this.#settings.concurrency - this.#running - this.#settler.unsentOutcomes;
  }

  get #mayPop(): boolean {
    return this.#freeHandlers > 0 && !this.#settler.isBackedUp && (this.#feeds?.isReady ?? true);
  }

  /** A job that was aborted since the wait has its slot counted twice, until its outcome is sent. */
  get #popCount(): number {
    return Math.max(Math.min(this.#freeHandlers, MAX_BATCH), 1);
  }

  get #isIdle(): boolean {
    const hasRequests = this.#settler.hasOutcomes || this.#feeds?.isPopping;
    return this.#active.size === 0 && this.#windingDown.size === 0 && !hasRequests;
  }

  /** Only `run` waits, for one condition at a time. */
  async #until(condition: () => boolean): Promise<void> {
    while (!condition()) {
      await new Promise<void>((resolve) => {
        this.#wake = resolve;
      });
    }
  }

  /** Returns no jobs if the pop is overdue and another shard has some. Those that it takes later are released. */
  async #popInTurn(feeds: Feeds): Promise<Batch | undefined> {
    const count = this.#popCount;
    let result: { batch?: Batch } | undefined;
    let hasHandlers = true;
    const receive = (batch?: Batch) => {
      result = { batch };
      if (batch && !hasHandlers) for (const taken of this.#hold(batch)) this.#settler.finish(taken, releaseOf(taken));
    };

    feeds.pop(count, (source) => this.#pop(count, source), receive);
    await this.#until(() => result !== undefined || (feeds.isOverdue && feeds.isReady));
    hasHandlers = false;
    return result?.batch;
  }

  /** After a stop, it still returns the messages that its request has taken. */
  #pop(count: number, source?: number): Promise<Batch | undefined> {
    const { selection, visibilityMs, maxAttempts } = this.#settings;
    const params = { count, source, visibility: formatMs(visibilityMs), max_attempts: maxAttempts };
    return this.#request(selection.isSet ? 0 : Infinity, (scope) => popBatch(this.#cluster, selection, params, scope));
  }

  /** Sends a pop or a search. It returns undefined after an error. */
  async #request<T>(wait: number, send: (scope: Scope) => Promise<T>): Promise<T | undefined> {
    const scope = this.#cluster.scope({ signal: this.#stop.signal }, wait);
    scope.outage = this.#outage;
    scope.outlastsOutages = true;

    try {
      return await send(scope);
    } catch (error) {
      if (this.#isStopping) return undefined;
      if (isTransient(error)) this.#outage.report(error);
      else this.#fail(explainOldNode(error));
      await pause(WORKER_RETRY_MS, this.#stop.signal);
      return undefined;
    }
  }

  #hold(batch: Batch): TakenJob[] {
    const checkClock = (taken: TakenJob) => this.#settler.checkClock(taken);
    const jobs = batch.messages.map((message) => new TakenJob(message, batch, checkClock));
    this.#settler.hold(jobs, batch.since);
    return jobs;
  }

  async #dispatch(batch: Batch): Promise<void> {
    const settler = this.#settler;
    const { isAlone } = batch;
    const admission = isAlone && !this.#isStopping ? this.#isolation.admit() : "start";
    const jobs = this.#hold(batch);
    if (admission === "release") this.#feeds?.keepTurn();

    // If a suspect waited here for the other jobs, a crash of one of them would cost it its last attempt.
    for (const taken of jobs) {
      if (admission === "release") settler.finish(taken, releaseOf(taken));
      if (admission === "postpone") settler.finish(taken, hiddenRelease(this.#isolation.probationMs));
    }
    await this.#until(() => this.#isStopping || jobs.every((taken) => !settler.isHeld(taken) || taken.isConfirmed));

    for (const taken of jobs) {
      // An earlier handler may have stopped the worker, or blocked the event loop.
      settler.checkClock(taken);
      if (this.#isStopping) settler.finish(taken, releaseOf(taken));
      else if (settler.isHeld(taken)) void this.#handle(taken);
    }

    // The handlers that return immediately share the next pop. Only one is in flight, so the parts of a split batch would
    // keep waiting for each other. They return in this turn of the event loop, and the settler frees them in the next.
    await nextTurn();
    await nextTurn();
    if (isAlone && admission !== "postpone") await this.#pauseUntilQuiet();
  }

  async #pauseUntilQuiet(): Promise<void> {
    const cancelTimer = atTime(this.#isolation.probationEnd, () => this.#wake());
    await this.#until(() => this.#isStopping || this.#isolation.isQuiet);
    cancelTimer();
    this.#isolation.resume();
  }

  async #handle(taken: TakenJob): Promise<void> {
    const { timeoutMs } = this.#settings;
    if (timeoutMs < Infinity) {
      taken.cancelTimer = atTime(performance.now() + timeoutMs, () => {
        this.#abort(taken, new KvdError("time_limit", `the handler has run for more than ${timeoutMs / 1000}s`));
      });
    }
    this.#running++;
    this.#active.add(taken);

    let failure: { error: unknown } | undefined;
    try {
      const result = await this.#handler(taken.job);
      if (isError(result)) throw result;
      if (hasWork(result)) await completeWork(result);
    } catch (error) {
      failure = { error };
    }

    taken.cancelTimer?.();
    this.#running--;
    this.#endWindDown(taken);
    this.#wake();
    if (this.#active.delete(taken)) {
      if (failure) this.#recordFailure(taken, failure.error);
      else this.#settler.finish(taken, ACK);
    } else if (taken.isLossInDoubt && (failure || !taken.isSettled)) {
      this.#recordFailure(taken, failure ? failure.error : taken.abortReason);
    }
  }

  #recordFailure(taken: TakenJob, error: unknown): void {
    // Without its lock, the worker would use up the attempts of all jobs.
    const hasLostLock = hasReason(error, "fenced") && this.#fences.some(({ state }) => state !== "held");
    if (hasLostLock && !this.#isStopping) this.#fail(error);

    const isSnooze = error instanceof Snooze;
    if (isSnooze || this.#isStopping) {
      this.#finish(taken, isSnooze ? { ...RELEASE, delay: error.delay } : releaseOf(taken));
      return;
    }

    const { backoffMs, maxBackoffMs, maxAttempts } = this.#settings;
    const longestMs = Math.min(1.5 * backoffMs * 2 ** Math.min(taken.job.attempts - 1, 64), maxBackoffMs);
    this.#finish(taken, {
      outcome: "fail",
      delay: formatMs((longestMs * (2 + Math.random())) / 3),
      reason: describeFailure(error),
      max_attempts: error instanceof GiveUp ? 1 : maxAttempts,
    });
    this.#report(error, taken.job);
  }

  /**
   * The outcome of a named job lets the next run of that name start. So it waits for an aborted handler to return, for up
   * to a visibility timeout.
   */
  #finish(taken: TakenJob, outcome: Outcome): void {
    if (!taken.isWindingDown) {
      this.#settler.finish(taken, outcome);
      return;
    }
    const cancelTimer = atTime(performance.now() + this.#settings.visibilityMs, () => this.#endWindDown(taken));
    this.#windingDown.set(taken, { outcome, cancelTimer });
  }

  /** Sends the outcome that a job has been waiting with, or another one. */
  #endWindDown(taken: TakenJob, outcome?: Outcome): void {
    const waiting = this.#windingDown.get(taken);
    if (!waiting) return;
    this.#windingDown.delete(taken);
    waiting.cancelTimer();
    this.#settler.finish(taken, outcome ?? waiting.outcome);
    this.#wake();
  }

  #recordLoss(taken: TakenJob, error: KvdError, isMissing: boolean): void {
    if (taken.isWindingDown) {
      this.#endWindDown(taken);
    } else if (!this.#active.has(taken)) {
      // No handler has seen the job, so it keeps its attempt.
      this.#settler.finish(taken, releaseOf(taken));
    } else if (isMissing && taken.hasSentAck) {
      // The handler's own ack may have overtaken the renewal, so only its end tells whether this is an error.
      this.#active.delete(taken);
      taken.isLossInDoubt = true;
      withFences(this.#fences, () => taken.abort(error));
    } else {
      this.#abort(taken, error);
    }
    this.#wake();
  }

  /** Fails a job whose handler is still running. */
  #abort(taken: TakenJob, error: KvdError): void {
    this.#active.delete(taken);
    taken.isWindingDown = Boolean(taken.job.name) && this.#settler.isHeld(taken) && !taken.isSettled;
    this.#recordFailure(taken, error);
    withFences(this.#fences, () => taken.abort(error));
    this.#wake();
  }

  /** The result cancels the timers. */
  #beginShutdown(): () => void {
    const graceEnd = performance.now() + this.#settings.graceMs;
    const timers = [
      atTime(graceEnd, () => {
        const error = new KvdError("stopped", "the worker was stopped, and its grace period has ended");
        for (const taken of this.#active) this.#abort(taken, error);
        const waitEnd = graceEnd + (this.#windingDown.size > 0 ? STOP_WAIT_MS : 0);
        timers.push(atTime(waitEnd, () => this.#abandonAll()));
        timers.push(atTime(waitEnd + LAST_SETTLE_MS, () => this.#settler.close()));
      }),
    ];
    this.#wake();
    return () => {
      for (const cancel of timers) cancel();
    };
  }

  /** Leaves it to the cluster to wait for the aborted handlers that outlive a shutdown. */
  #abandonAll(): void {
    const outcome = hiddenRelease(this.#settings.visibilityMs);
    for (const taken of this.#windingDown.keys()) this.#endWindDown(taken, outcome);
  }

  #report(error: unknown, message?: Message): void {
    try {
      withFences(this.#fences, () => this.#settings.onError(error, message));
    } catch (thrown) {
      this.#fail(thrown);
    }
  }

  /** Stops the worker as its signal would, and makes `run` throw the first such error. */
  #fail(error: unknown): void {
    this.#failure ??= { error };
    this.#stop.abort();
  }
}
