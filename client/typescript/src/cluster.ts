import { randomInt, randomUUID } from "node:crypto";
import * as https from "node:https";
import { checkOptions, formatMs, toMs } from "./arguments.js";
import { type Attempt, Endpoint } from "./endpoint.js";
import { hasReason, InconclusiveError, isRetryable, KvdError, NotSentError } from "./errors.js";
import { Scope } from "./scope.js";
import type { CallOptions, ClientOptions, Duration } from "./types.js";

const RETRY_WINDOW_MS = 45_000; // kvd honors an idempotency key for at least a minute
const TIMEOUT_AFTER_WAIT_MS = 10_000;
const IDLE_CONNECTION_MS = 5_000; // as in Node's global agents
export const MAX_REQUEST_MS = 299_999; // kvd limits waits to less than 5 minutes

export type Call = Attempt & {
  idempotencyKey?: string;
  /** Each attempt waits for what is left of the scope's wait. */
  waits?: boolean;
  /** The request writes nothing, although it is not a GET. */
  isRead?: boolean;
};

/** Chooses a node for each request, and retries on the others. */
export class Cluster {
  readonly endpoints: Endpoint[];
  #current: Endpoint;
  readonly #timeoutMs?: number;

  constructor(urls: string[], options: ClientOptions) {
    checkOptions(options, ["token", "tls", "timeout", "randomize"]);
    const { token, tls, timeout, randomize = true } = options;
    if (!Array.isArray(urls) || urls.length === 0 || !urls.every((url) => /^https?:\/\//.test(url))) {
      throw new TypeError('endpoints must be URLs in an array, such as ["http://127.0.0.1:7402"]');
    }
    const bearer = token?.trim() ?? "";
    if (!/^[ -~]*$/.test(bearer)) throw new TypeError("the token must be one line of ASCII text");
    if (tls) checkOptions(tls, ["ca", "cert", "key"]);
    if (tls && urls.some((url) => url.startsWith("http:"))) throw new TypeError("tls requires https:// endpoints");

    const headers = { Accept: "application/json", ...(bearer ? { Authorization: `Bearer ${bearer}` } : {}) };
    const agent = tls && new https.Agent({ ...(tls as object), keepAlive: true, timeout: IDLE_CONNECTION_MS });
    const peersOf = (index: number) => this.endpoints.filter((_, other) => other !== index);
    this.endpoints = urls.map((url, index) => new Endpoint(url, headers, () => peersOf(index), agent));
    this.#current = this.endpoints[randomize ? randomInt(urls.length) : 0] as Endpoint;
    this.#timeoutMs = timeout === undefined ? undefined : toMs("timeout", timeout);
  }

  get current(): Endpoint {
    return this.#current;
  }

  /** Returns the next node. Each request keeps its own position, so concurrent ones cannot make it skip a node. */
  failOver(failed: Endpoint): Endpoint {
    const next = this.endpoints[(this.endpoints.indexOf(failed) + 1) % this.endpoints.length] as Endpoint;
    if (this.#current === failed) this.#current = next;
    return next;
  }

  scope({ timeout, signal }: CallOptions = {}, wait: Duration = 0): Scope {
    const waitMs = toMs("wait", wait);
    const defaultMs = this.#timeoutMs ?? (waitMs > 0 ? TIMEOUT_AFTER_WAIT_MS : RETRY_WINDOW_MS);
    return new Scope(timeout === undefined ? defaultMs : toMs("timeout", timeout), signal, waitMs);
  }

  /** All attempts share an idempotency key, so a write is applied at most once, and a wait keeps its place. */
  async send<T>(call: Call, scope: Scope): Promise<T> {
    const isWrite = call.method !== "GET" && !call.isRead;
    const headers = { ...call.headers, ...(isWrite && { "Idempotency-Key": call.idempotencyKey ?? randomUUID() }) };
    // A wait may outlive its key, because a duplicate grant or delivery expires by itself.
    const retryEnd = isWrite && !call.waits ? performance.now() + RETRY_WINDOW_MS : Infinity;
    let node = this.#current;
    let mayBeApplied = false;
    let unreachable = 0;
    let cause = "the call has timed out";

    for (let attempts = 0; !scope.isOver && performance.now() < retryEnd; attempts++) {
      const waitMs = call.waits ? Math.min(scope.waitLeftMs, MAX_REQUEST_MS) : 0;
      const wait = call.waits && { params: { ...call.params, wait: formatMs(waitMs) }, patienceMs: waitMs };
      let wasSent = true;
      try {
        return await node.send({ ...call, headers, ...wait }, scope);
      } catch (error) {
        if (mayBeApplied && error instanceof InconclusiveError) {
          throw new KvdError("outcome_unknown", `a retry failed: ${error.message}`);
        }
        // An abandoned attempt to move a message can stop its successor when its node resumes.
        const wasStopped = call.route.startsWith("/v1/queues/") && hasReason(error, "attempt_void");
        if (!wasStopped && !isRetryable(error)) throw error;

        cause = (error as KvdError).message;
        wasSent = !(error instanceof NotSentError);
      } finally {
        scope.wasSent ||= wasSent;
        scope.outlastsOutages ||= wasSent && waitMs > 0;
      }

      // A caller's AbortSignal.timeout may be the only sign of a hung node, so an abort also fails over.
      node = this.failOver(node);
      mayBeApplied ||= wasSent && isWrite;
      unreachable = wasSent ? 0 : unreachable + 1;
      if (unreachable % this.endpoints.length !== 0) continue;

      // Only a retry can reveal the outcome of a write that was sent, so it waits for a node to return.
      if (!wasSent && !mayBeApplied && !scope.outlastsOutages) break;
      await scope.backOff(attempts);
    }

    scope.signal?.throwIfAborted();
    if (scope.wasSent && !this.endpoints.some((endpoint) => endpoint.hasResponded)) {
      cause += "; no endpoint has ever responded: check that they name the HTTP port (7402 by default), not gRPC";
    }
    if (mayBeApplied) throw new KvdError("outcome_unknown", cause);
    throw new KvdError("unavailable", cause.replace(/^unavailable: /, ""), true);
  }
}
