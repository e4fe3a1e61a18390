import { randomInt } from "node:crypto";
import * as https from "node:https";
import { checkFunction, checkOptions, formatMs, toFlag, toMs, toTls } from "./arguments.js";
import { ATTEMPT_TIMEOUT_MS, type Attempt, Endpoint, IDLE_CONNECTION_MS } from "./endpoint.js";
import {
  AbandonedError,
  HangUpError,
  hasReason,
  InconclusiveError,
  isRetryable,
  KvdError,
  NotSentError,
} from "./errors.js";
import { addFences, fencesFor } from "./fences.js";
import { KEY_REQUEST, KeyedWrite, KeyStack } from "./idempotency.js";
import { Membership } from "./membership.js";
import { OutageReporter } from "./outage.js";
import { atTime, onAbort, pause, Scope } from "./scope.js";
import type { CallOptions, ClientOptions, Duration } from "./types.js";

export const RETRY_WINDOW_MS = 45_000; // kvd honors an idempotency key for at least a minute
const TIMEOUT_AFTER_WAIT_MS = 10_000;
const UPLOAD_BYTES = 64 << 10; // a smaller body fits into one ordinary attempt at 100 kbit/s
export const MAX_REQUEST_MS = 299_999; // kvd limits waits to less than 5 minutes
export const MAX_SILENT_WAIT_MS = 50_000; // proxies such as nginx take a minute of silence for a failed node

export type Call = Attempt & {
  /** Lets the caller resend a write. */
  write?: KeyedWrite;
  /** Each attempt waits for what is left of the scope's wait. */
  waits?: boolean;
  /** The caller repeats a wait that has found nothing after this long, and loses no place by that. */
  pollMs?: number;
  /** It takes a place in a queue without waiting itself, and is retried like a wait. */
  startsWait?: boolean;
  /** The request does no harm if it is applied twice, so it needs no idempotency key. */
  isRepeatable?: boolean;
  /** The duration grows with the data, so one attempt may use the whole timeout. */
  isBulk?: boolean;
  /** It reads the start of a watch, and outlasts an outage once it has reached a node. */
  startsWatch?: boolean;
  /** It changes no key, and must not wait for the start of a watch. */
  isRenewal?: boolean;
};

/** Chooses a node for each request, and retries on the others. */
export class Cluster {
  readonly endpoints: Endpoint[];
  readonly keys = new KeyStack();
  readonly #membership = new Membership(() => this.endpoints);
  readonly #startingWatches = new Set<Promise<unknown>>();
  #current: Endpoint;
  readonly #timeoutMs?: number;
  readonly #onOutage: (error: KvdError) => void;

  constructor(urls: string[], options: ClientOptions) {
    checkOptions(options, ["token", "tls", "timeout", "randomize", "onOutage", "allowTokenInClear"]);
    const { token = "", tls, allowTokenInClear = false, timeout, randomize = true } = options;
    if (!Array.isArray(urls) || urls.length === 0 || !Array.from(urls).every((url) => /^https?:\/\//.test(url))) {
      throw new TypeError('endpoints must be URLs in an array, such as ["http://127.0.0.1:7402"]');
    }
    const bearer = typeof token === "string" ? token.trim() : undefined;
    if (bearer === undefined || !/^[ -~]*$/.test(bearer))
      throw new TypeError("the token must be one line of ASCII text");
    toFlag("allowTokenInClear", allowTokenInClear);
    toFlag("randomize", randomize);
    const certificates = tls === undefined ? undefined : toTls(tls);
    if (tls && urls.some((url) => url.startsWith("http:"))) throw new TypeError("tls requires https:// endpoints");

    const login: Record<string, string> = bearer ? { Authorization: `Bearer ${bearer}` } : {};
    const headers = { Accept: "application/json", Prefer: "value-once", ...login };
    const agent = tls && new https.Agent({ ...certificates, keepAlive: true, timeout: IDLE_CONNECTION_MS });
    const peersOf = (index: number) => this.endpoints.filter((_, other) => other !== index);
    const shared = { headers, agent, allowTokenInClear, membership: this.#membership };
    this.endpoints = urls.map((url, index) => new Endpoint(url, () => peersOf(index), shared));
    this.#current = this.endpoints[randomize ? randomInt(urls.length) : 0] as Endpoint;
    this.#timeoutMs = timeout === undefined ? undefined : toMs("timeout", timeout);
    this.#onOutage = options.onOutage ?? ((error) => console.error("kvd: %s", error.message));
    checkFunction("onOutage", this.#onOutage);
  }

  /** Returns advice to append to the error of a request that was sent, or else "". */
  get portHint(): string {
    if (this.endpoints.some((endpoint) => endpoint.hasResponded)) return "";
    return "; no endpoint has ever responded: check that they name the HTTP port (7402 by default), not gRPC";
  }

  /** Is undefined before the first request, and if a proxy withholds it. */
  get id(): string | undefined {
    return this.#membership.cluster;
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
    const scope = new Scope(timeout === undefined ? defaultMs : toMs("timeout", timeout), signal, waitMs);
    if (waitMs > 0 || scope.deadline === Infinity) scope.outage = this.newOutageReporter();
    return scope;
  }

  /** Whether the application has set a timeout for all calls. */
  get hasTimeout(): boolean {
    return this.#timeoutMs !== undefined;
  }

  newOutageReporter(onOutage = this.#onOutage): OutageReporter {
    return new OutageReporter(this.endpoints.length, onOutage);
  }

  /** A request that overtook the start of a watch could make a change that the watch misses. */
  delayRequestsUntil(watchStart: Promise<unknown>): void {
    const settled: Promise<unknown> = watchStart.catch(() => {}).then(() => this.#startingWatches.delete(settled));
    this.#startingWatches.add(settled);
  }

  async #awaitWatches(scope: Scope): Promise<void> {
    const done = new AbortController();
    const ignoreCaller = onAbort(scope.signal, () => done.abort());
    const isOver = new Promise((resolve) => {
      onAbort(
        done.signal,
        atTime(scope.deadline, () => resolve(true)),
      );
      onAbort(done.signal, () => resolve(true));
    });
    await Promise.race([Promise.all(this.#startingWatches), isOver]);
    ignoreCaller();
    done.abort();
  }

  /**
   * All attempts share an idempotency key, so a write is applied at most once, and a wait keeps its place. Every write
   * passes here, and gets the fences of the locks in whose scopes it has started.
   */
  async send<T>(call: Call, scope: Scope): Promise<T> {
    let cause = "the call has timed out";
    if (this.#startingWatches.size > 0 && !call.startsWatch && !call.isRenewal) {
      await this.#awaitWatches(scope);
      if (scope.isOver) cause = "the call has timed out, because an earlier watch of this client could not start";
    }

    const isWrite = call.method !== "GET" && !call.isRepeatable;
    const write = isWrite ? (call.write ?? new KeyedWrite(this.keys)) : undefined;
    const fences = isWrite ? fencesFor(call) : [];
    const keyEnd = performance.now() + RETRY_WINDOW_MS;
    // A wait may outlive its key, because a duplicate grant or delivery expires by itself.
    const retryEnd = isWrite && !call.waits && !call.startsWait ? keyEnd : Infinity;
    let { params } = call;
    let node = this.#current;
    let mayBeApplied = false;
    let unreachable = 0;
    let abandoned = 0;
    let failures = 0;

    while (!scope.isOver && performance.now() < retryEnd) {
      const needsKey = write !== undefined && !write.takeKey();
      // A new client learns its cluster with its first key. Only a retry with the same fences can reveal an outcome.
      const mayLearnCluster = needsKey && this.id === undefined;
      if (!mayLearnCluster && !mayBeApplied) params = addFences(call.params, fences, this.#membership);

      // A node looks up the idempotency key after it has read the body, which must happen before the key expires.
      const bodyEnd = mayBeApplied && call.body ? retryEnd + ATTEMPT_TIMEOUT_MS : Infinity;
      const leftMs = Math.min(scope.leftMs, bodyEnd - performance.now());
      const slowRounds = Math.floor(abandoned / this.endpoints.length);
      const fenced = { ...call, params };
      const attempt = call.waits
        ? waitingAttempt(fenced, scope, slowRounds)
        : limitedAttempt(fenced, leftMs, slowRounds);

      let wasSent = true;
      let wasReady = false;
      let failure: KvdError;
      try {
        if (needsKey) {
          // A node issues keys even without a quorum, so a success does not end an outage.
          const keyRequest = limitedAttempt({ ...KEY_REQUEST, silenceMs: call.silenceMs }, leftMs, slowRounds);
          await write.requestKey(node, keyRequest, scope);
          continue;
        }
        attempt.onReady = () => {
          wasReady = true;
          scope.outage?.recordReady();
        };
        attempt.onNoneReady = (error) => scope.outage?.recordNoneReady(error);
        const result = await (write ? write.send<T>(node, attempt, scope) : node.send<T>(attempt, scope));
        scope.outage?.reset();
        return result;
      } catch (error) {
        if (write?.discardsKeyAfter(error)) continue;
        if (error instanceof HangUpError) {
          mayBeApplied ||= isWrite;
          if (wasReady) scope.outage?.reset();
          continue;
        }
        // A key from a node with a wrong clock could take hours to expire.
        if (hasReason(error, "idempotency_key_ahead") && performance.now() >= keyEnd) {
          throw new KvdError("request_expired", (error as KvdError).message);
        }
        const isRefused = error instanceof NotSentError && !error.retryable;
        if (mayBeApplied && (error instanceof InconclusiveError || isRefused)) {
          throw new KvdError("outcome_unknown", `a retry failed: ${error.message}`);
        }
        if (!isRetryable(error)) {
          if (wasReady) scope.outage?.reset();
          throw error;
        }
        failure = error;
        wasSent = !(error instanceof NotSentError);
      } finally {
        scope.wasSent ||= wasSent;
        scope.outlastsOutages ||=
          wasSent && Boolean(call.startsWatch || call.startsWait || (call.waits && attempt.patienceMs));
      }

      // A caller's AbortSignal.timeout may be the only sign of a hung node, so an abort also fails over.
      node = this.failOver(node);
      cause = failure.message;
      mayBeApplied ||= wasSent && isWrite && !needsKey;
      scope.wasResent ||= wasSent;
      unreachable = wasSent ? 0 : unreachable + 1;
      if (failure instanceof AbandonedError) abandoned++;
      const backsOff = unreachable % this.endpoints.length === 0;

      // Only a retry can reveal the outcome of a write that was sent, so it waits for a node to return.
      if (backsOff && !wasSent && !mayBeApplied && !scope.outlastsOutages) break;
      if (!scope.isOver) scope.outage?.recordFailure(failure, wasReady, wasSent ? this.portHint : "");
      if (backsOff) await scope.backOff(failures, failure);
      failures++;
    }

    scope.signal?.throwIfAborted();
    if (scope.wasSent) cause += this.portHint;
    if (mayBeApplied) throw new KvdError("outcome_unknown", cause);
    throw new KvdError("unavailable", cause.replace(/^unavailable: /, ""), true);
  }

  /**
   * Sends a count or a search. Probes cannot tell a slow one from a dropped connection, so once an ordinary attempt
   * would have timed out, a second request races the first.
   */
  async scan<T>(call: Call, scope: Scope): Promise<T> {
    const done = new AbortController();
    const ignoreCaller = onAbort(scope.signal, (reason) => done.abort(reason));
    const run = () => {
      const racing = new Scope(scope.leftMs, done.signal);
      racing.outage = scope.outage;
      return this.send<T>({ ...call, isBulk: true }, racing);
    };

    try {
      return await Promise.race([run(), pause(ATTEMPT_TIMEOUT_MS, done.signal).then(run)]);
    } finally {
      ignoreCaller();
      done.abort();
    }
  }
}

/** A wait that is not a poll would lose its place at its end. It keeps it if it reconnects with the same key. */
function waitingAttempt(call: Call, scope: Scope, slowRounds: number): Attempt {
  const waitMs = Math.min(scope.waitLeftMs, call.pollMs ?? MAX_REQUEST_MS);
  const silenceMs = Math.min((call.silenceMs ?? ATTEMPT_TIMEOUT_MS) * 2 ** slowRounds, ATTEMPT_TIMEOUT_MS);
  const hangUpMs = waitMs > MAX_SILENT_WAIT_MS ? MAX_SILENT_WAIT_MS : undefined;
  return { ...call, params: { ...call.params, wait: formatMs(waitMs) }, silenceMs, patienceMs: waitMs, hangUpMs };
}

/**
 * If all nodes have timed out, the request or the network is probably slow, so each such round doubles the time that a
 * node may stay silent. A bulk request or an upload may also use all the time that is left, while its node is ready.
 */
function limitedAttempt(call: Call, leftMs: number, slowRounds: number): Attempt {
  const silenceMs = Math.min((call.silenceMs ?? ATTEMPT_TIMEOUT_MS) * 2 ** slowRounds, MAX_REQUEST_MS);
  const isUpload = (call.body?.length ?? 0) > UPLOAD_BYTES;
  const patienceMs = call.isBulk || isUpload ? Math.min(leftMs, MAX_REQUEST_MS) : 0;

  // A node's own default of 10 s, which includes reading the body, would end a longer attempt.
  const isExtended = patienceMs > 0 || slowRounds > 0;
  const timeout = isExtended ? formatMs(patienceMs || Math.min(silenceMs, leftMs)) : undefined;
  return { ...call, params: { timeout, ...call.params }, silenceMs, patienceMs, isUpload };
}
