// Renews the jobs of a worker and reports their outcomes. One request is in flight, and the next one carries all that has
// become due meanwhile.
//
// A request waits while a transaction in doubt locks any of its jobs. So a job takes a second lane if its handler has
// sent its own ack, or its batch has stalled. There it has requests of its own, and occupies no handler.
// A stalled batch stays in flight, because the cluster may only be slow. The second lane would then not keep up.

import { formatMs } from "./arguments.js";
import { LOST_AFTER, RENEW_AFTER, renewalSilenceMs } from "./claim.js";
import { type Cluster, RETRY_WINDOW_MS } from "./cluster.js";
import { hasReason, KvdError } from "./errors.js";
import type { OutageReporter } from "./outage.js";
import { atTime, pause, Scope } from "./scope.js";
import type { TakenJob } from "./taken.js";
import { batchCall, MAX_BATCH } from "./waits.js";

export const WORKER_RETRY_MS = 1_000;
/** How long a request occupies the first lane. */
const STALL_MS = 2_000;
/** Limits the requests of the second lane. */
const MAX_SINGLE_SETTLES = 16;
/** With one more entry, a request stays below the 1 MiB that nginx accepts by default, at 3 bytes per code unit. */
const MAX_BATCH_LENGTH = 320 << 10;

/** An entry of a settle request, without its ID. */
export type Outcome = {
  outcome: "ack" | "fail" | "release" | "renew";
  delay?: string;
  reason?: string;
  max_attempts?: number;
  visibility?: string;
  alone?: boolean;
};
type Settlement = { taken: TakenJob; outcome: Outcome; mayBeApplied?: boolean };

class Lane {
  readonly maxSenders: number;
  readonly maxJobs: number;
  unsent: Settlement[] = [];
  outcomesInFlight = 0;
  /** Each has one request in flight. */
  senders = 0;
  /** Whether the last request has failed, and is being retried. */
  hasFailed = false;

  constructor(maxSenders: number, maxJobs: number) {
    this.maxSenders = maxSenders;
    this.maxJobs = maxJobs;
  }

  get hasOutcomes(): boolean {
    return this.unsent.length + this.outcomesInFlight > 0;
  }
}

/** What a settler tells its worker. None of these may throw. */
type SettlerEvents = {
  /** A held job was not renewed in time, or is missing. */
  onLoss(taken: TakenJob, error: KvdError, isMissing: boolean): void;
  /** An outcome has not taken effect, or may not have. */
  onUnsettled(taken: TakenJob, error: unknown): void;
  onPermanentError(error: unknown): void;
  /** A request has begun or ended. */
  onProgress(): void;
};

/** Reports whether a request of a worker may succeed if it is sent again with a new idempotency key. */
export function isTransient(error: unknown): error is KvdError {
  const unknown = ["outcome_unknown", "answer_lost", "request_expired", "attempt_void"];
  return hasReason(error, ...unknown, "unavailable", "internal", "over_quota");
}

export class Settler {
  readonly #cluster: Cluster;
  readonly #visibilityMs: number;
  readonly #outage: OutageReporter;
  readonly #events: SettlerEvents;
  readonly #renewal: Outcome;
  readonly #closed = new AbortController();

  /** The queue of all jobs. For dead letters, only a pop tells its name. */
  #queue = "";
  /** The jobs to renew. */
  readonly #held = new Set<TakenJob>();
  /** Those of them whose renewal is due, or in flight. */
  readonly #due = new Set<TakenJob>();
  /** The jobs whose renewal is in flight. */
  readonly #renewing = new Set<TakenJob>();
  readonly #main = new Lane(1, MAX_BATCH);
  readonly #inDoubt = new Lane(MAX_SINGLE_SETTLES, 1);
  #timerAt = Infinity;
  #cancelTimer = () => {};

  constructor(cluster: Cluster, visibilityMs: number, outage: OutageReporter, events: SettlerEvents) {
    this.#cluster = cluster;
    this.#visibilityMs = visibilityMs;
    this.#outage = outage;
    this.#events = events;
    this.#renewal = { outcome: "renew", visibility: formatMs(visibilityMs) };
  }

  get held(): ReadonlySet<TakenJob> {
    return this.#held;
  }

  /** Each of them occupies a handler. */
  get unsentOutcomes(): number {
    return this.#main.unsent.length;
  }

  get hasMainOutcomes(): boolean {
    return this.#main.hasOutcomes;
  }

  get hasOutcomes(): boolean {
    return this.#main.hasOutcomes || this.#inDoubt.hasOutcomes;
  }

  /** Whether the outcomes of further jobs would only pile up. */
  get isBackedUp(): boolean {
    return this.#main.hasFailed || this.#inDoubt.unsent.length >= MAX_BATCH;
  }

  isHeld(taken: TakenJob): boolean {
    return this.#held.has(taken);
  }

  /** Renews jobs from now on. Their visibility timeout has begun at `since` or later. */
  hold(queue: string, jobs: TakenJob[], since: number): void {
    this.#queue = queue;
    const now = performance.now();
    const renewAt = since + this.#visibilityMs * RENEW_AFTER;
    const isConfirmed = now < renewAt;
    for (const taken of jobs) {
      taken.renewAt = renewAt;
      taken.isConfirmed = isConfirmed;
      // After a retried pop, only a renewal tells how much time is left. No handler runs until then.
      taken.lostAt = (isConfirmed ? since : now) + this.#visibilityMs * LOST_AFTER;
      this.#held.add(taken);
    }
    this.#checkAt(renewAt);
  }

  /** Ends the renewals of a job and sends its outcome, unless it has been lost or settled before. */
  finish(taken: TakenJob, outcome: Outcome): void {
    if (this.#drop(taken) && !taken.isSettled) this.#enqueue({ taken, outcome });
  }

  /** Reports the loss of a job whose time is up. */
  checkClock(taken: TakenJob, now = performance.now()): void {
    if (!this.#held.has(taken)) return;
    if (taken.isSettled) this.#drop(taken);
    else if (now >= lossTime(taken)) this.#events.onLoss(taken, lossOf(taken, "was not renewed in time"), false);
  }

  /** Gives up. The jobs without a confirmed outcome return after their visibility timeout. */
  close(): void {
    this.#closed.abort(new KvdError("outcome_unknown", "the worker has stopped before a node confirmed the outcome"));
    this.#cancelTimer();
  }

  #drop(taken: TakenJob): boolean {
    this.#due.delete(taken);
    return this.#held.delete(taken);
  }

  /** One timer serves all jobs. It may fire for one that has finished. */
  #checkAt(time: number): void {
    if (time >= this.#timerAt || this.#closed.signal.aborted) return;
    this.#cancelTimer();
    this.#timerAt = time;
    this.#cancelTimer = atTime(time, () => this.#checkAll());
  }

  #checkAll(): void {
    const now = performance.now();
    for (const taken of this.#held) this.checkClock(taken, now);

    let next = Infinity;
    for (const taken of this.#held) {
      if (now >= taken.renewAt) this.#due.add(taken);
      next = Math.min(next, now >= taken.renewAt ? lossTime(taken) : taken.renewAt);
    }
    this.#timerAt = Infinity;
    this.#checkAt(next);
    this.#startRenewing();
  }

  #laneOf(taken: TakenJob): Lane {
    return taken.hasSentAck || taken.hasStalled ? this.#inDoubt : this.#main;
  }

  #enqueue(settlement: Settlement): void {
    const lane = this.#laneOf(settlement.taken);
    lane.unsent.push(settlement);
    this.#startSending(lane);
  }

  #dueIn(lane: Lane): TakenJob[] {
    return [...this.#due].filter((taken) => this.#laneOf(taken) === lane && !this.#renewing.has(taken));
  }

  #hasWork(lane: Lane): boolean {
    return lane.unsent.length > 0 || this.#dueIn(lane).length > 0;
  }

  #startRenewing(): void {
    for (const taken of this.#due) if (!this.#renewing.has(taken)) this.#startSending(this.#laneOf(taken));
  }

  #startSending(lane: Lane): void {
    if (lane.senders === lane.maxSenders) return;
    lane.senders++;
    // The handlers that finish in this turn of the event loop share the request.
    setImmediate(() => this.#sendAll(lane));
  }

  async #sendAll(lane: Lane): Promise<void> {
    for (;;) {
      this.#startRenewing(); // a job may have changed its lane since it became due
      if (!this.#hasWork(lane)) break;
      const { batch, body } = this.#nextBatch(lane);
      const outcomes = batch.filter(({ outcome }) => outcome !== this.#renewal).length;
      lane.outcomesInFlight += outcomes;
      this.#events.onProgress();
      await this.#send(lane, batch, body, outcomes === 0);
      lane.outcomesInFlight -= outcomes;
      if (lane.hasFailed) await pause(WORKER_RETRY_MS, this.#closed.signal);
    }
    lane.senders--;
    lane.hasFailed = false;
    this.#events.onProgress();
  }

  /** Renewals come first, because they have a deadline. */
  #nextBatch(lane: Lane): { batch: Settlement[]; body: Buffer } {
    const renewals = this.#dueIn(lane).map((taken) => ({ taken, outcome: this.#renewal }));
    const batch: Settlement[] = [];
    const entries: string[] = [];
    let length = 0;
    for (const settlement of [...renewals, ...lane.unsent]) {
      if (batch.length === lane.maxJobs || length > MAX_BATCH_LENGTH) break;
      const entry = JSON.stringify({ id: settlement.taken.job.id, ...settlement.outcome });
      length += entry.length;
      entries.push(entry);
      batch.push(settlement);
      if (settlement.outcome === this.#renewal) this.#renewing.add(settlement.taken);
    }

    lane.unsent.splice(0, Math.max(batch.length - renewals.length, 0));
    return { batch, body: Buffer.from(`{"jobs":[${entries.join(",")}]}`) };
  }

  async #send(lane: Lane, batch: Settlement[], body: Buffer, isRepeatable: boolean): Promise<void> {
    const call = {
      ...batchCall(this.#queue, "settle"),
      body,
      silenceMs: renewalSilenceMs(this.#visibilityMs),
      isRepeatable,
      isRenewal: true,
    };
    const scope = new Scope(RETRY_WINDOW_MS, this.#closed.signal);
    scope.outage = this.#outage;
    scope.outlastsOutages = true;

    const started = performance.now();
    const response = this.#cluster.send<{ missing?: string[] }>(call, scope).then(
      ({ missing }) => new Set(missing),
      (error: unknown) => ({ error }),
    );
    const result = await (lane === this.#main ? unlessStalled(response) : response);

    for (const { taken, outcome } of batch) if (outcome === this.#renewal) this.#renewing.delete(taken);
    lane.hasFailed = false;
    if (result instanceof Set) this.#recordSuccess(batch, started, result);
    else if (result) this.#recordFailure(lane, batch, result.error);
    else {
      this.#resendSingly(batch);
      response.then((late) => late instanceof Set && this.#recordLateSuccess(batch, started, late));
    }
  }

  #recordSuccess(batch: Settlement[], started: number, missing: Set<string>): void {
    for (const { taken, outcome, mayBeApplied } of batch) {
      const isMissing = missing.has(taken.job.id);
      if (outcome === this.#renewal) this.#recordRenewal(taken, started, isMissing);
      else if (isMissing && outcome.outcome === "ack" && !mayBeApplied)
        this.#events.onUnsettled(taken, missingError(taken));
    }
  }

  #recordRenewal(taken: TakenJob, started: number, isMissing: boolean): void {
    // A renewal that succeeds too late does not undo a loss.
    this.checkClock(taken);
    const renewAt = started + this.#visibilityMs * RENEW_AFTER;
    const isOvertaken = renewAt < taken.renewAt;
    if (isOvertaken || !this.#due.delete(taken)) return;
    if (isMissing) {
      this.#drop(taken);
      this.#events.onLoss(taken, missingError(taken), true);
      return;
    }

    taken.renewAt = renewAt;
    taken.lostAt = started + this.#visibilityMs * LOST_AFTER;
    taken.isConfirmed = true;
    taken.hasStalled = false;
    this.#checkAt(taken.renewAt);
  }

  /** Another client may have locked any of the jobs. */
  #resendSingly(stalled: Settlement[]): void {
    for (const settlement of stalled) {
      settlement.taken.hasStalled = true;
      settlement.mayBeApplied = true;
      if (settlement.outcome !== this.#renewal) this.#enqueue(settlement);
    }
  }

  /** Withdraws the outcomes that a stalled batch has applied. The jobs that it has renewed return to the first lane. */
  #recordLateSuccess(stalled: Settlement[], started: number, missing: Set<string>): void {
    this.#recordSuccess(stalled, started, missing);
    for (const { taken, outcome } of stalled) if (outcome === this.#renewal) taken.hasStalled = false;
    const applied = new Set(stalled);
    for (const settlement of this.#inDoubt.unsent.splice(0)) if (!applied.has(settlement)) this.#enqueue(settlement);
    this.#events.onProgress();
  }

  /** An ID names one delivery, so an outcome can be sent again. */
  #recordFailure(lane: Lane, batch: Settlement[], error: unknown): void {
    const isClosed = this.#closed.signal.aborted;
    if (!isClosed && hasReason(error, "invalid") && batch.some(isHiddenRelease)) {
      const finished = batch.filter(({ outcome }) => outcome !== this.#renewal);
      lane.unsent = [...finished.map((settlement) => this.#forPreviousRelease(settlement)), ...lane.unsent];
      lane.hasFailed = true;
      return;
    }
    if (isClosed) this.#due.clear();
    else if (isTransient(error)) this.#outage.report(error);
    else this.#events.onPermanentError(error);

    // An outage may have stopped the visibility timeouts too. Other errors could recur for the same jobs forever.
    const isOutage = hasReason(error, "unavailable", "outcome_unknown");
    const retries: Settlement[] = [];
    for (const { taken, outcome } of batch) {
      if (outcome === this.#renewal) continue;
      const isRetried = !isClosed && isTransient(error) && (isOutage || performance.now() < taken.lostAt);
      if (isRetried) retries.push({ taken, outcome, mayBeApplied: true });
      else this.#events.onUnsettled(taken, error);
    }
    lane.unsent = [...retries, ...lane.unsent];
    lane.hasFailed = this.#hasWork(lane);
  }

  /** The nodes of 1.5 reject a hidden release. A renewal also keeps a name taken, but costs its job an attempt. */
  #forPreviousRelease(settlement: Settlement): Settlement {
    if (!isHiddenRelease(settlement)) return settlement;
    const { taken } = settlement;
    return { taken, outcome: taken.isWindingDown ? { ...this.#renewal } : { outcome: "release", alone: true } };
  }
}

/** Resolves to undefined if the response takes longer than STALL_MS. */
function unlessStalled<T>(response: Promise<T>): Promise<T | undefined> {
  return new Promise((resolve) => {
    const cancel = atTime(performance.now() + STALL_MS, () => resolve(undefined));
    response.then(resolve).then(cancel);
  });
}

function isHiddenRelease({ outcome }: Settlement): boolean {
  return outcome.alone === true && outcome.delay !== undefined;
}

function lossTime(taken: TakenJob): number {
  return taken.isWindingDown ? Infinity : taken.lostAt;
}

function lossOf({ job }: TakenJob, cause: string): KvdError {
  return new KvdError("not_taken", `message ${job.id} ${cause}`);
}

function missingError(taken: TakenJob): KvdError {
  return lossOf(taken, "has been canceled, deleted or delivered again");
}
