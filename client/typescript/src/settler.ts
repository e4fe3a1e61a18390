// Renews the jobs of a worker and reports their outcomes. One batch is in flight, and the next one carries all that has
// become due meanwhile. A batch has a request for each shard, so that only the jobs of an unavailable one stall.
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
import { batchCall, MAX_BATCH, type Selection, setCall } from "./waits.js";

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
/** The settlements of one request, and their JSON. */
type SettleRequest = { batch: Settlement[]; entries: string[] };
/** `missing` has the IDs of a single queue, or else indexes. Only a queue of a set rejects its own outcomes. */
type SettleResponse = {
  missing?: (string | number)[];
  rejected?: { index: number; reason: string; message: string }[];
};

class Lane {
  readonly maxSenders: number;
  readonly maxJobs: number;
  unsent: Settlement[] = [];
  outcomesInFlight = 0;
  /** Each has one batch in flight. */
  senders = 0;
  /** Whether the last batch has failed, and is being retried. */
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
  /** A held job was not renewed in time, is denied, or is missing. */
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
  readonly #selection: Selection;
  readonly #visibilityMs: number;
  readonly #outage: OutageReporter;
  readonly #events: SettlerEvents;
  readonly #renewal: Outcome;
  readonly #closed = new AbortController();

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

  constructor(
    cluster: Cluster,
    selection: Selection,
    visibilityMs: number,
    outage: OutageReporter,
    events: SettlerEvents,
  ) {
    this.#selection = selection;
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
  hold(jobs: TakenJob[], since: number): void {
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
      const requests = this.#nextBatch(lane);
      const outcomes = requests.flatMap(({ batch }) => batch).filter(({ outcome }) => outcome !== this.#renewal).length;
      lane.outcomesInFlight += outcomes;
      this.#events.onProgress();
      const failures = await Promise.all(requests.map((request) => this.#send(lane, request)));
      lane.hasFailed = failures.includes(true);
      lane.outcomesInFlight -= outcomes;
      if (lane.hasFailed) await pause(WORKER_RETRY_MS, this.#closed.signal);
    }
    lane.senders--;
    lane.hasFailed = false;
    this.#events.onProgress();
  }

  /** Renewals come first, because they have a deadline. */
  #nextBatch(lane: Lane): SettleRequest[] {
    const renewals = this.#dueIn(lane).map((taken) => ({ taken, outcome: this.#renewal }));
    const byShard = new Map<number, SettleRequest>();
    let count = 0;
    let length = 0;
    for (const settlement of [...renewals, ...lane.unsent]) {
      if (count === lane.maxJobs || length > MAX_BATCH_LENGTH) break;
      const { job, shard } = settlement.taken;
      const entry = JSON.stringify({
        queue: this.#selection.isSet ? job.queue : undefined,
        id: job.id,
        ...settlement.outcome,
      });
      length += entry.length;
      count++;

      const request = byShard.get(shard) ?? { batch: [], entries: [] };
      byShard.set(shard, request);
      request.entries.push(entry);
      request.batch.push(settlement);
      if (settlement.outcome === this.#renewal) this.#renewing.add(settlement.taken);
    }

    lane.unsent.splice(0, Math.max(count - renewals.length, 0));
    return [...byShard.values()];
  }

  /** Returns whether the request has failed, and is being retried. */
  async #send(lane: Lane, { batch, entries }: SettleRequest): Promise<boolean> {
    const { isSet } = this.#selection;
    const call = {
      ...(isSet ? setCall(this.#selection, "settle") : batchCall((batch[0] as Settlement).taken.job.queue, "settle")),
      body: Buffer.from(`{"jobs":[${entries.join(",")}]}`),
      silenceMs: renewalSilenceMs(this.#visibilityMs),
      isRepeatable: isSet || batch.every(({ outcome }) => outcome === this.#renewal),
      isRenewal: true,
    };
    const scope = new Scope(RETRY_WINDOW_MS, this.#closed.signal);
    scope.outage = this.#outage;
    scope.outlastsOutages = true;

    const started = performance.now();
    const response = this.#cluster.send<SettleResponse>(call, scope).then(
      (settled) => {
        // Without an idempotency key, a resend finds the deliveries missing that it has ended itself.
        if (isSet && scope.wasResent) for (const settlement of batch) settlement.mayBeApplied = true;
        return { settled };
      },
      (error: unknown) => ({ error }),
    );
    const result = await (lane === this.#main ? unlessStalled(response) : response);

    for (const { taken, outcome } of batch) if (outcome === this.#renewal) this.#renewing.delete(taken);
    if (result && "error" in result) return this.#recordFailure(lane, batch, result.error);
    if (result) this.#recordSuccess(batch, started, result.settled);
    else {
      this.#resendSingly(batch);
      response.then((late) => "settled" in late && this.#recordLateSuccess(batch, started, late.settled));
    }
    return false;
  }

  #recordSuccess(batch: Settlement[], started: number, settled: SettleResponse): void {
    const missing = new Set(settled.missing);
    const rejected = new Map(
      settled.rejected?.map(({ index, reason, message }) => [index, new KvdError(reason, message)]),
    );
    for (const [index, { taken, outcome, mayBeApplied }] of batch.entries()) {
      const isMissing = missing.has(this.#selection.isSet ? index : taken.job.id);
      const rejection = rejected.get(index);
      if (rejection) this.#recordRejection(taken, outcome, rejection);
      else if (outcome === this.#renewal) this.#recordRenewal(taken, started, isMissing);
      else if (isMissing && outcome.outcome === "ack" && !mayBeApplied)
        this.#events.onUnsettled(taken, missingError(taken));
    }
  }

  /** Leaves a job to its visibility timeout. Only a renewal that was not denied is sent again. */
  #recordRejection(taken: TakenJob, outcome: Outcome, error: KvdError): void {
    const isDue = outcome === this.#renewal && this.#due.delete(taken);
    if (isDue && error.reason === "denied") {
      this.#drop(taken);
      this.#events.onLoss(taken, error, false);
      return;
    }
    this.#events.onUnsettled(taken, error);
    if (!isDue) return;
    taken.renewAt = Math.min(performance.now() + WORKER_RETRY_MS, lossTime(taken));
    this.#checkAt(taken.renewAt);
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
  #recordLateSuccess(stalled: Settlement[], started: number, settled: SettleResponse): void {
    this.#recordSuccess(stalled, started, settled);
    for (const { taken, outcome } of stalled) if (outcome === this.#renewal) taken.hasStalled = false;
    const applied = new Set(stalled);
    for (const settlement of this.#inDoubt.unsent.splice(0)) if (!applied.has(settlement)) this.#enqueue(settlement);
    this.#events.onProgress();
  }

  /** An ID names one delivery, so an outcome can be sent again. Returns whether there is something to retry. */
  #recordFailure(lane: Lane, batch: Settlement[], error: unknown): boolean {
    const isClosed = this.#closed.signal.aborted;
    if (!isClosed && hasReason(error, "invalid") && batch.some(isHiddenRelease)) {
      const finished = batch.filter(({ outcome }) => outcome !== this.#renewal);
      lane.unsent = [...finished.map((settlement) => this.#forPreviousRelease(settlement)), ...lane.unsent];
      return true;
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
    return this.#hasWork(lane);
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
