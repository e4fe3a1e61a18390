// A message that a worker has taken, and the job that its handler sees.

import type { KvdError } from "./errors.js";
import type { Delivered, Job } from "./types.js";
import type { Batch } from "./waits.js";

/** The messages that the application has acknowledged or tried to return. A worker leaves them alone. */
export const settledMessages = new WeakSet<Delivered>();

/** A handler that was aborted may have stopped halfway, and kvd accepts an ack until the next delivery. */
export function requireNotLost(message: Delivered & Partial<Job>): void {
  if (message.signal?.aborted && message.lost) throw message.signal.reason;
}

/** The messages whose ack the application has sent, whatever has become of that. */
const sentAcks = new WeakSet<Delivered>();

/** Must precede each request that acknowledges a message. */
export function beginAck(message: Delivered): void {
  requireNotLost(message);
  sentAcks.add(message);
}

export class TakenJob {
  readonly job: Job;
  /** Whether it may have crashed its last worker. */
  readonly isAlone: boolean;
  readonly shard: number;
  readonly receivedAt = performance.now();
  /** When the next renewal is due. */
  renewAt = 0;
  /** When another worker may be about to get the message. */
  lostAt = 0;
  /** Whether the visibility timeout is known to have most of its length left, so that a handler may start. */
  isConfirmed = false;
  /** Whether the message has gone missing after its handler sent an ack, which may be the cause. */
  isLossInDoubt = false;
  /** Whether it is held only until its aborted handler returns. */
  isWindingDown = false;
  /** Whether its last batch has stalled, so that it needs a request of its own. */
  hasStalled = false;
  /** Why the handler must stop. */
  abortReason?: KvdError;
  /** Cancels the time limit. */
  cancelTimer?: () => void;
  /** It is created on demand, because it costs more than all the rest of a job. */
  #controller?: AbortController;

  /** checkClock aborts the job if its lostAt has passed, which a blocked event loop would otherwise hide. */
  constructor(message: Batch["messages"][number], batch: Batch, checkClock: (taken: TakenJob) => void) {
    this.isAlone = batch.isAlone;
    this.shard = batch.shard;
    const taken = this;
    this.job = {
      ...message,
      get signal() {
        return taken.#signal;
      },
      get lost() {
        checkClock(taken);
        return taken.abortReason !== undefined && !taken.isSettled;
      },
    };
  }

  get isSettled(): boolean {
    return settledMessages.has(this.job);
  }

  get hasSentAck(): boolean {
    return sentAcks.has(this.job);
  }

  get #signal(): AbortSignal {
    this.#controller ??= new AbortController();
    if (this.abortReason) this.#controller.abort(this.abortReason);
    return this.#controller.signal;
  }

  /** The first reason stays. */
  abort(reason: KvdError): void {
    this.abortReason ??= reason;
    this.cancelTimer?.();
    this.#controller?.abort(this.abortReason);
  }
}
