import type { Cluster } from "./cluster.js";
import { ATTEMPT_TIMEOUT_MS, type Attempt } from "./endpoint.js";
import { isRetryable, type KvdError } from "./errors.js";
import { atTime, pause, Scope } from "./scope.js";

// Fractions of a claim's TTL.
export const RENEW_AFTER = 1 / 3;
const RENEWAL_TIMEOUT = 1 / 5; // per attempt, so that an unreachable node leaves time to try others
export const LOST_AFTER = 0.9; // the rest allows for clock drift, and for the holder to stop

export function renewalSilenceMs(ttlMs: number): number {
  return Math.min(ttlMs * RENEWAL_TIMEOUT, ATTEMPT_TIMEOUT_MS);
}

/** Renews a lock, and tracks until when it is certain to be held. */
export class Claim {
  readonly silenceMs: number;
  readonly #cluster: Cluster;
  readonly #renewal: Attempt;
  readonly #ttlMs: number;
  readonly #loss: KvdError;
  readonly #controller = new AbortController();
  #deadline = Infinity;
  #cancelTimer = () => {};

  constructor(cluster: Cluster, renewal: Attempt, ttlMs: number, loss: KvdError) {
    this.silenceMs = renewalSilenceMs(ttlMs);
    this.#cluster = cluster;
    this.#renewal = { ...renewal, silenceMs: this.silenceMs };
    this.#ttlMs = ttlMs;
    this.#loss = loss;
  }

  get signal(): AbortSignal {
    return this.#controller.signal;
  }

  get lost(): boolean {
    if (performance.now() >= this.#deadline) this.end();
    return this.signal.aborted;
  }

  /** Starts the renewals, which continue until the claim ends. The signal interrupts only this method. */
  async start(requested: number, signal?: AbortSignal): Promise<void> {
    let renewed = requested;
    if (performance.now() - requested > this.#ttlMs * RENEW_AFTER) {
      // The TTL began at an unknown time during the wait. A renewal gives it a known start.
      renewed = await this.#renew(new Scope(this.#ttlMs, signal));
    }
    void this.#keepRenewing(renewed);
  }

  /** Returns how much longer the claim would have been certain, which is not positive after a loss. */
  end(): number {
    const leftMs = this.#deadline - performance.now();
    this.#deadline = -Infinity;
    this.#cancelTimer();
    this.#controller.abort(this.#loss);
    return leftMs;
  }

  async #keepRenewing(started: number): Promise<void> {
    // A renewal that succeeds too late does not undo a loss.
    for (let renewed = started; !this.lost; renewed = await this.#renew(new Scope(Infinity, this.signal))) {
      this.#deadline = renewed + this.#ttlMs * LOST_AFTER;
      this.#cancelTimer();
      this.#cancelTimer = atTime(this.#deadline, () => this.end());
      if (!this.lost) await pause(renewed + this.#ttlMs * RENEW_AFTER - performance.now(), this.signal);
    }
  }

  /** Returns when the successful attempt began, which is before the TTL restarted, or else -Infinity. */
  async #renew(scope: Scope): Promise<number> {
    for (let node = this.#cluster.current; !this.lost && !scope.isOver; node = this.#cluster.failOver(node)) {
      const started = performance.now();
      try {
        await node.send(this.#renewal, scope);
        return started;
      } catch (error) {
        if (!isRetryable(error) || scope.isOver) break;
        await scope.backOff(1, error);
      }
    }
    return -Infinity;
  }
}
