// A virtual clock for the client, like Go's testing/synctest. It replaces globals, so its tests must not overlap.

import http from "node:http";
import type { TestContext } from "node:test";
import timers from "node:timers/promises";

export const REQUEST_ID = "x-test-request";

type Timer = { at: number; action: () => void };

export class VirtualClock {
  /** The IDs of the requests that a server has received, and responds to only when the test says so. */
  readonly held = new Set<unknown>();
  readonly #open = new Set<string>();
  readonly #timers = new Set<Timer>();
  #now = 0;

  constructor(t: TestContext) {
    const replace = <T extends object>(object: T, name: keyof T, value: unknown) => {
      const original = object[name];
      Object.assign(object, { [name]: value });
      t.after(() => Object.assign(object, { [name]: original }));
    };
    replace(performance, "now", () => this.#now);
    replace(globalThis, "setTimeout", (action: () => void, ms: number) => this.#start(action, ms));
    replace(globalThis, "clearTimeout", (timer: Timer) => this.#timers.delete(timer));
    replace(timers, "setTimeout", (ms: number, _: unknown, { signal }: { signal?: AbortSignal } = {}) => {
      return new Promise<void>((resolve, reject) => {
        signal?.throwIfAborted();
        signal?.addEventListener("abort", () => reject(signal.reason));
        this.#start(resolve, ms);
      });
    });

    const { request } = http;
    let count = 0;
    replace(http, "request", (url: URL, options: object) => this.#track(request(url, options), String(count++)));
  }

  /** Waits until the client can continue only after a held response, or after time has passed. */
  async idle(): Promise<void> {
    // Between a response and the next request, the client may pass two turns of the event loop.
    for (let turns = 0; turns < 4; turns++) {
      await timers.setImmediate();
      if ([...this.#open].some((id) => !this.held.has(id))) turns = -1;
    }
  }

  /** Runs the timers that become due, in order, and lets the client become idle before and after each. */
  async advance(ms: number): Promise<void> {
    const end = this.#now + ms;
    for (;;) {
      await this.idle();
      const [timer] = [...this.#timers].filter(({ at }) => at <= end).sort((a, b) => a.at - b.at);
      this.#now = timer?.at ?? end;
      if (!timer) return;
      this.#timers.delete(timer);
      timer.action();
    }
  }

  #start(action: () => void, ms: number): Timer {
    const timer = { at: this.#now + Math.max(Math.ceil(ms), 1), action };
    this.#timers.add(timer);
    return timer;
  }

  /** Also moves the request's own timeout to this clock. */
  #track(request: http.ClientRequest, id: string): http.ClientRequest {
    let timer: Timer | undefined;
    let onTimeout = () => {};
    const stop = () => timer && this.#timers.delete(timer);
    request.setTimeout = (ms, callback = onTimeout) => {
      stop();
      onTimeout = callback;
      timer = this.#start(callback, ms);
      return request;
    };

    this.#open.add(id);
    request.once("close", stop).once("close", () => this.#open.delete(id));
    return request.setHeader(REQUEST_ID, id);
  }
}
