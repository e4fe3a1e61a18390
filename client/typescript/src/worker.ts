import { inspect } from "node:util";
import { checkFunction, checkOptions, formatMs, invalid, toMs, toReason } from "./arguments.js";
import { checkCallback, completeWork } from "./callbacks.js";
import { Claim } from "./claim.js";
import type { Cluster } from "./cluster.js";
import { hasReason, KvdError } from "./errors.js";
import type { OutageReporter } from "./outage.js";
import { onAbort, pause } from "./scope.js";
import type { Delivered, Job, Message, Params, WorkOptions } from "./types.js";
import { messageCall, popMessage } from "./waits.js";

const POP_RETRY_MS = 1_000;
const TRANSIENT_REASONS = ["outcome_unknown", "answer_lost", "request_expired", "internal"];

/** The messages that the application has acknowledged or tried to return. A worker leaves them alone. */
export const settledMessages = new WeakSet<Delivered>();

/** A handler that was told of a loss may have stopped halfway, and kvd accepts an ack until the next delivery. */
export function requireNotLost(message: Delivered & Partial<Job>): void {
  if (message.signal?.aborted && message.lost) throw message.signal.reason;
}

/** Runs a handler for the messages of a queue, one at a time. */
export class QueueWorker {
  readonly #cluster: Cluster;
  readonly #queue: string;
  readonly #handler: (job: Job) => unknown;
  readonly #stop?: AbortSignal;
  readonly #maxAttempts?: number;
  readonly #visibilityMs: number;
  readonly #backoffMs: number;
  readonly #maxBackoffMs: number;
  readonly #onError: NonNullable<WorkOptions["onError"]>;
  readonly #outage: OutageReporter;

  constructor(cluster: Cluster, queue: string, handler: (job: Job) => unknown, options: WorkOptions) {
    checkCallback("the handler", handler);
    checkOptions(options, ["signal", "visibility", "maxAttempts", "backoff", "maxBackoff", "onError"]);
    this.#cluster = cluster;
    this.#queue = queue;
    this.#handler = handler;
    this.#stop = options.signal;
    this.#maxAttempts = options.maxAttempts;
    this.#visibilityMs = toMs("visibility", options.visibility ?? 30);
    this.#backoffMs = toMs("backoff", options.backoff ?? 1);
    this.#maxBackoffMs = toMs("maxBackoff", options.maxBackoff ?? Math.max(60, this.#backoffMs / 1000));
    this.#onError = options.onError ?? ((error) => console.error("kvd: worker of queue %j:", queue, error));
    this.#outage = cluster.newOutageReporter(this.#onError);

    checkFunction("onError", this.#onError);
    if (this.#visibilityMs < 1000) throw invalid("visibility", options.visibility, "at least 1 second");
    if (this.#maxBackoffMs === Infinity) throw invalid("the backoff", Infinity, "a finite duration");
  }

  async run(): Promise<void> {
    while (!this.#stop?.aborted) {
      const requested = performance.now();
      const message = await this.#pop();
      if (message) await this.#process(message, requested);
    }
  }

  async #pop(): Promise<Message | undefined> {
    try {
      const options = {
        wait: Infinity,
        visibility: this.#visibilityMs / 1000,
        maxAttempts: this.#maxAttempts,
        signal: this.#stop,
      };
      return await popMessage(this.#cluster, this.#queue, options, this.#outage);
    } catch (error) {
      if (this.#stop?.aborted) return undefined;
      if (!hasReason(error, ...TRANSIENT_REASONS)) throw error;
      this.#outage.report(error as KvdError);
      await pause(POP_RETRY_MS, this.#stop);
      return undefined;
    }
  }

  async #process(message: Message, requested: number): Promise<void> {
    const renewal = messageCall(this.#queue, message, "renew", { visibility: formatMs(this.#visibilityMs) });
    const loss = new KvdError("not_taken", `message ${message.id} was not renewed in time, or has been deleted`);
    const claim = new Claim(this.#cluster, renewal, this.#visibilityMs, loss);
    await claim.start(requested, this.#stop);
    if (this.#stop?.aborted || claim.lost) {
      claim.end();
      return this.#settle(message, "release");
    }

    const job = newJob(message, claim);
    try {
      await completeWork(await this.#handler(job));
      requireNotLost(job);
    } catch (error) {
      claim.end();
      if (this.#stop?.aborted) return this.#settle(job, "release");

      const delayMs = Math.min(this.#backoffMs * 2 ** Math.min(message.attempts - 1, 64), this.#maxBackoffMs);
      const params = { delay: formatMs(delayMs), max_attempts: this.#maxAttempts };
      await this.#settle(job, "nack", params, toReason(describeFailure(error)));
      return this.#onError(error, job);
    }
    claim.end();
    await this.#settle(job, "ack");
  }

  /** If this fails, the message returns after its visibility timeout. */
  async #settle(message: Message, action: string, params?: Params, body?: Buffer): Promise<void> {
    if (settledMessages.has(message)) return;
    const scope = this.#cluster.scope();
    scope.outlastsOutages = true;
    try {
      await this.#cluster.send({ ...messageCall(this.#queue, message, action, params), body }, scope);
    } catch (error) {
      if (action === "ack" || !hasReason(error, "not_taken")) this.#onError(error, message);
    }
  }
}

/** A handler can throw any value, even one whose conversion to a string throws. */
function describeFailure(error: unknown): string {
  try {
    return error instanceof Error || typeof error === "string" ? String(error) : inspect(error);
  } catch {
    return "the handler threw a value that cannot be printed";
  }
}

/** A handler may continue after its own ack. The renewal that then fails is not a loss. */
function newJob(message: Message, claim: Claim): Job {
  const controller = new AbortController();
  const job: Job = {
    ...message,
    signal: controller.signal,
    get lost() {
      return claim.lost && !settledMessages.has(job);
    },
  };
  onAbort(claim.signal, (reason) => {
    if (!settledMessages.has(job)) controller.abort(reason);
  });
  return job;
}
