// A client for kvd's HTTP API, for text keys and values. It needs Node.js 20 and no packages. Copy and adapt it.

import { randomUUID } from "node:crypto";

const REQUEST_TIMEOUT_MS = 5_000; // per attempt, in addition to any wait
const RETRY_TIMEOUT_MS = 45_000; // in addition to any wait; kvd honors an idempotency key for at least a minute

/** `text` is absent if the value is not UTF-8. */
export type KeyValue = { key: string; text?: string; value_base64?: string; mod_revision: number; version: number };
export type Change = KeyValue & { type: "put" | "delete" };
export type Lock = { lock: string; token: number; lease: string };
export type Message = { id: string; text?: string; value_base64: string; attempts: number };
export type Compare = { key: string } & ({ text: string } | { version: number } | { mod_revision: number });
export type Op =
  | { put: { key: string; text: string } }
  | { get: { key: string } }
  | { delete: { key: string } }
  | { push: { queue: string; text: string } }
  | { ack: { queue: string; id: string } };
export type TxnResult = { succeeded: boolean; revision: number; results: { get?: { kv: KeyValue | null } }[] };
type Params = Record<string, string | number | undefined>;

/** A failed request. If the reason is "outcome_unknown" or "request_expired", a write may have been applied. */
export class KvdError extends Error {
  readonly reason: string;
  readonly retryable: boolean;

  constructor(reason: string, message: string, retryable = false) {
    super(`${reason}: ${message}`);
    this.reason = reason;
    this.retryable = retryable && reason !== "answer_lost"; // the write was applied
  }
}

/** All durations are in seconds. */
export class Client {
  readonly #endpoints: URL[];
  readonly #headers: Record<string, string>;
  #current = 0;

  constructor(endpoints: string[], token?: string) {
    if (endpoints.length === 0 || !endpoints.every((endpoint) => /^https?:\/\//.test(endpoint))) {
      throw new TypeError("endpoints must be URLs, such as http://127.0.0.1:7402");
    }
    this.#endpoints = endpoints.map((endpoint) => new URL(endpoint));
    this.#headers = { Accept: "application/json", ...(token ? { Authorization: `Bearer ${token}` } : {}) };
  }

  async get(key: string): Promise<KeyValue | undefined> {
    try {
      return await this.request("GET", "keys", { key });
    } catch (error) {
      if (error instanceof KvdError && error.reason === "not_found") return undefined;
      throw error;
    }
  }

  put(key: string, text: string, ttl?: number): Promise<{ revision: number }> {
    return this.request("PUT", "keys", { key, ttl }, text);
  }

  delete(key: string): Promise<{ deleted: number }> {
    return this.request("DELETE", "keys", { key });
  }

  increment(key: string, add = 1): Promise<{ number: number }> {
    return this.request("POST", "keys", { key, add });
  }

  txn(then: Op[], options: { compares?: Compare[]; fences?: Lock[] } = {}): Promise<TxnResult> {
    const fences = options.fences?.map(({ lock, token }) => ({ lock, token }));
    return this.request("POST", "txn", {}, JSON.stringify({ if: options.compares, then, fences }));
  }

  /** The lock is lost unless it is renewed within ttl. */
  lock(name: string, ttl: number, wait = 0): Promise<Lock> {
    return this.request("POST", path("locks", name), { ttl, wait });
  }

  async renew(lock: Lock): Promise<void> {
    await this.request("POST", path("leases", lock.lease));
  }

  async unlock(lock: Lock): Promise<void> {
    await this.request("DELETE", path("locks", lock.lock), { token: lock.token });
  }

  async push(queue: string, text: string): Promise<void> {
    await this.request("POST", path("queues", queue), {}, text);
  }

  pop(queue: string, wait = 0): Promise<Message | undefined> {
    return this.request("POST", path("queues", queue, "pop"), { wait });
  }

  async ack(queue: string, message: Message): Promise<void> {
    await this.request("DELETE", path("queues", queue, message.id));
  }

  /** Yields every change after a revision once, in order. It reconnects until an error is permanent. */
  async *watch(prefix: string, after: number): AsyncGenerator<Change> {
    for (let revision = after + 1; ; await this.#failOver(1)) {
      // A healthy node reports progress every second.
      const connection = new AbortController();
      const idle = setTimeout(() => connection.abort(), REQUEST_TIMEOUT_MS);
      try {
        const init = { headers: this.#headers, signal: connection.signal };
        // Only the last event of a revision has an ID, so a partial revision is sent again.
        const pending: Change[] = [];
        for await (const { id, event, data } of serverSentEvents(
          await this.#open("watch", { prefix, revision }, init),
        )) {
          idle.refresh();
          if (event === "error") break; // a permanent one recurs as a status
          if (event !== "progress") pending.push(JSON.parse(data));
          if (id) {
            revision = Number(id) + 1;
            yield* pending.splice(0);
          }
        }
      } catch (error) {
        if (error instanceof KvdError && !error.retryable) throw error;
      } finally {
        clearTimeout(idle);
        connection.abort();
      }
    }
  }

  /** Retries on other nodes. All attempts share an idempotency key, so a write is applied at most once. */
  async request<T>(method: string, route: string, params: Params = {}, body?: string): Promise<T> {
    const headers = { ...this.#headers, "Idempotency-Key": randomUUID() };
    const waitMs = Math.ceil(1000 * Number(params.wait ?? 0));
    const deadline = performance.now() + RETRY_TIMEOUT_MS + waitMs;
    for (let attempt = 0; ; attempt++) {
      const signal = AbortSignal.timeout(REQUEST_TIMEOUT_MS + waitMs);
      try {
        const response = await this.#open(route, params, { method, headers, body, signal });
        return (response.status === 204 ? undefined : await response.json()) as T;
      } catch (error) {
        if (error instanceof KvdError && !error.retryable) throw error;
        await this.#failOver(attempt);
        if (performance.now() > deadline) {
          throw new KvdError(method === "GET" ? "unavailable" : "outcome_unknown", String(error));
        }
      }
    }
  }

  #failOver(attempt: number): Promise<void> {
    this.#current = (this.#current + 1) % this.#endpoints.length;
    return new Promise((resolve) => setTimeout(resolve, Math.random() * Math.min(50 * 2 ** attempt, 1000)));
  }

  async #open(route: string, params: Params, init: RequestInit): Promise<Response> {
    const url = new URL(`/v1/${route}`, this.#endpoints[this.#current]);
    for (const [name, value] of Object.entries(params)) {
      if (value !== undefined) url.searchParams.set(name, String(value));
    }

    const response = await fetch(url, init);
    if (response.ok) return response;
    const text = await response.text();
    const error = text.startsWith('{"error":{') ? JSON.parse(text).error : {}; // a proxy's errors are not JSON
    throw new KvdError(error.reason ?? "http", error.message ?? text, [502, 503, 504].includes(response.status));
  }
}

function path(...segments: string[]): string {
  return segments.map(encodeURIComponent).join("/");
}

async function* serverSentEvents(response: Response): AsyncGenerator<{ id?: string; event: string; data: string }> {
  let partial = "";
  for await (const chunk of response.body?.pipeThrough(new TextDecoderStream()) ?? []) {
    const events = (partial + chunk).split("\n\n");
    partial = events.pop() ?? "";
    for (const event of events) {
      yield Object.fromEntries(event.split("\n").map((line) => line.split(/: (.*)/s, 2)));
    }
  }
}
