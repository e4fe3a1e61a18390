// When a worker runs a suspect: a job that may have crashed its last worker. The rules are those of
// client/concurrency/workerisolation.go, which explains them.

import type { Settler } from "./settler.js";

export class Isolation {
  readonly probationMs: number;
  readonly #settler: Settler;
  readonly #visibilityMs: number;
  readonly #lastAttempt: number;

  /** When the last pause for a suspect ended. */
  #resumedAt = -Infinity;
  /** Since when suspects have followed each other. */
  #turnBegan = -Infinity;

  constructor(settler: Settler, visibilityMs: number, maxAttempts?: number) {
    this.probationMs = visibilityMs / 2;
    this.#settler = settler;
    this.#visibilityMs = visibilityMs;
    this.#lastAttempt = maxAttempts || Infinity;
  }

  /** Decides on a suspect that is not held yet. Unless it is postponed, the worker then pauses until it is quiet. */
  admit(): "start" | "release" | "postpone" {
    const now = performance.now();
    if (now >= this.#resumedAt + this.probationMs) this.#turnBegan = now;
    if (now >= this.#turnBegan + this.#visibilityMs || this.#hasLongJobAtRisk(now)) return "postpone";
    return this.isQuiet ? "start" : "release";
  }

  resume(): void {
    this.#resumedAt = performance.now();
  }

  /** When no held job is on probation any more. */
  get probationEnd(): number {
    let latest = -Infinity;
    for (const { receivedAt } of this.#settler.held) latest = Math.max(latest, receivedAt);
    return latest + this.probationMs;
  }

  /** Whether no job is on probation, and a crash would lose no outcome. */
  get isQuiet(): boolean {
    return !this.#settler.hasMainOutcomes && performance.now() >= this.probationEnd;
  }

  #hasLongJobAtRisk(now: number): boolean {
    return [...this.#settler.held].some(
      ({ job, isAlone, receivedAt }) =>
        (isAlone || job.attempts >= this.#lastAttempt) && now >= receivedAt + this.probationMs,
    );
  }
}
