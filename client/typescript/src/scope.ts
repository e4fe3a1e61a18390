// Deadlines and cancellation. All times are in milliseconds, on the clock of performance.now.

import { setMaxListeners } from "node:events";
import { setTimeout as sleep } from "node:timers/promises";
import { invalid } from "./arguments.js";
import { ThrottledError } from "./errors.js";
import type { OutageReporter } from "./outage.js";

const MAX_TIMER_MS = 2 ** 31 - 1; // a longer timer fires immediately

/** The limits that the requests of one call share. */
export class Scope {
  readonly waitEnd: number;
  readonly deadline: number;
  readonly signal?: AbortSignal;
  /** Whether a request may have reached a node. */
  wasSent = false;
  /** Whether a request was sent again after an attempt that may have reached a node. */
  wasResent = false;
  /** Whether to keep trying while no node accepts connections. */
  outlastsOutages = false;
  /** Is set for waits, whose caller would otherwise not learn of an outage. */
  outage?: OutageReporter;

  constructor(timeoutMs: number, signal?: AbortSignal, waitMs = 0) {
    if (signal !== undefined && !(signal instanceof AbortSignal)) throw invalid("signal", signal, "an AbortSignal");
    this.waitEnd = performance.now() + waitMs;
    this.deadline = this.waitEnd + timeoutMs;
    this.signal = signal;
    // An application typically passes one signal to all of its calls, and Node.js warns above ten listeners.
    if (signal) setMaxListeners(0, signal);
  }

  get leftMs(): number {
    return Math.max(this.deadline - performance.now(), 0);
  }

  get waitLeftMs(): number {
    return Math.max(Math.ceil(this.waitEnd - performance.now()), 0);
  }

  get isOver(): boolean {
    return this.signal?.aborted || this.leftMs === 0;
  }

  /** Sleeps before a retry, for at least as long as the failure asks for. */
  backOff(attempt: number, failure?: unknown): Promise<void> {
    const askedMs = failure instanceof ThrottledError ? failure.retryAfterMs : 0;
    return pause(Math.min(askedMs + Math.random() * Math.min(50 * 2 ** attempt, 1000), this.leftMs), this.signal);
  }
}

/** Sleeps, but returns early if the signal aborts. */
export function pause(ms: number, signal?: AbortSignal): Promise<void> {
  return sleep(Math.min(Math.max(ms, 0), MAX_TIMER_MS), undefined, { signal }).catch(() => {});
}

/** Calls action at a time, however distant, and never early. The result cancels that. */
export function atTime(time: number, action: () => void): () => void {
  const start = () => setTimeout(check, Math.min(Math.max(time - performance.now(), 0), MAX_TIMER_MS));
  const check = (): void => {
    if (performance.now() >= time) action();
    else timer = start();
  };
  let timer = start();
  return () => clearTimeout(timer);
}

/** Calls action once a signal has aborted. The result cancels that. */
export function onAbort(signal: AbortSignal | undefined, action: (reason: unknown) => void): () => void {
  const listener = () => action(signal?.reason);
  if (signal?.aborted) listener();
  else signal?.addEventListener("abort", listener, { once: true });
  return () => signal?.removeEventListener("abort", listener);
}
