// A request cannot tell a hung node from a busy one, so the client probes each node on which requests wait.

import type { KvdError } from "./errors.js";
import { pause } from "./scope.js";

export const PROBE_INTERVAL_MS = 2_000;

export type Readiness =
  | { state: "ready" }
  /** No other node is ready either, so there is no better one to go to. */
  | { state: "noneReady"; error: KvdError }
  | { state: "unusable"; why: string };

type Probe = (timeoutMs: number, signal: AbortSignal) => Promise<Readiness>;
type ProbeListener = { timeoutMs: number; tell(readiness: Readiness): void };

/** Probes a node on behalf of all requests that wait on it, and only while there are any. */
export class SharedProbe {
  readonly #probe: Probe;
  readonly #listeners = new Set<ProbeListener>();
  #stop = () => {};

  constructor(probe: Probe) {
    this.#probe = probe;
  }

  /** Tells the listener the result of each probe. The result ends that. */
  subscribe(listener: ProbeListener): () => void {
    if (this.#listeners.add(listener).size === 1) {
      // Most waits of a busy worker end before the first probe, and then cost only this timer.
      const timer = setTimeout(() => this.#run(), PROBE_INTERVAL_MS);
      this.#stop = () => clearTimeout(timer);
    }
    return () => {
      if (this.#listeners.delete(listener) && this.#listeners.size === 0) this.#stop();
    };
  }

  async #run(): Promise<void> {
    const stop = new AbortController();
    this.#stop = () => stop.abort();
    while (!stop.signal.aborted) {
      // A request that begins during the probe may have a newer connection, so the result does not apply to it.
      const listeners = [...this.#listeners];
      const timeoutMs = listeners.reduce((longest, listener) => Math.max(longest, listener.timeoutMs), 0);
      const readiness = await this.#probe(timeoutMs, stop.signal);
      for (const listener of listeners) {
        if (this.#listeners.has(listener)) listener.tell(readiness);
      }
      await pause(PROBE_INTERVAL_MS, stop.signal);
    }
  }
}
