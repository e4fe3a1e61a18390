import * as http from "node:http";
import * as https from "node:https";
import { SharedCommits } from "./commits.js";
import {
  AbandonedError,
  HangUpError,
  isRetryable,
  type KvdError,
  NetworkError,
  NotSentError,
  responseError,
  ThrottledError,
} from "./errors.js";
import { percentEncode } from "./keys.js";
import { CLUSTER_HEADER, type ClusterId, type Membership } from "./membership.js";
import { PROBE_INTERVAL_MS, type Readiness, SharedProbe } from "./probes.js";
import { parseResponse } from "./responses.js";
import { atTime, onAbort, Scope } from "./scope.js";
import type { Params } from "./types.js";

export const ATTEMPT_TIMEOUT_MS = 5_000;
export const IDLE_CONNECTION_MS = 5_000; // as in Node's global agents
/** For the status of a cluster, which an unreachable node delays. */
const LEVEL_WAIT_MS = 2_000;
const PROBE_TIMEOUT_MS = ATTEMPT_TIMEOUT_MS - PROBE_INTERVAL_MS;

export type Attempt = {
  method: string;
  route: string;
  params?: Params;
  body?: Buffer;
  headers?: Record<string, string>;
  /** How long the node may take to accept the connection, or stay silent. */
  silenceMs?: number;
  /** How much longer it may stay silent, as long as it responds to probes. */
  patienceMs?: number;
  /** When to close the connection of a wait that goes on, with a HangUpError. */
  hangUpMs?: number;
  /** The patience begins only once the node starts to read the body, which proves that the connection works. */
  isUpload?: boolean;
  /** It is the first attempt of a commit without a latch, which may share a request with others. */
  mayShare?: boolean;
  /** Is called after each probe that finds the node ready. */
  onReady?: () => void;
  /** Is called after each probe that finds no node ready. If it throws, the attempt fails with that exception. */
  onNoneReady?: (error: KvdError) => void;
  /** Is called with the status of a complete response, and with its Next-Idempotency-Key if it comes from kvd. */
  onResponse?: (status: number, nextKey?: string) => void;
};

/** What the endpoints of a client share. */
type EndpointSettings = {
  headers: Record<string, string>;
  agent?: https.Agent;
  allowTokenInClear: boolean;
  membership: Membership;
};

/**
 * Sends single attempts to one node. It does not use fetch, which hides whether a request was sent, and resolves the
 * names "." and ".." in a path even if they are escaped.
 */
export class Endpoint {
  hasResponded = false;
  /** The other nodes of the cluster. */
  readonly #peers: () => Endpoint[];
  readonly #url: URL;
  readonly #headers: Record<string, string>;
  readonly #agent?: http.Agent;
  /** It has a token, and no TLS. */
  readonly #requiresLoopback: boolean;
  readonly #membership: Membership;
  readonly #commits: SharedCommits;
  readonly #probes = new SharedProbe((timeoutMs, signal) => this.#readiness(timeoutMs, signal));

  constructor(url: string, peers: () => Endpoint[], settings: EndpointSettings) {
    this.#peers = peers;
    this.#url = new URL(url);
    const { pathname, search, hash } = this.#url;
    // Every route begins with /v1, so that path is harmless.
    if (!/^(\/v1)?\/*$/.test(pathname) || search || hash) {
      throw new TypeError(
        `the endpoint ${this.#url.origin} must have no path or query: remove ${pathname}${search}${hash}`,
      );
    }
    this.#headers = settings.headers;
    this.#membership = settings.membership;
    this.#commits = new SharedCommits(this.host, async (attempt, scope) => chunks(await this.open(attempt, scope)));

    const hasToken = Boolean(settings.headers.Authorization || this.#url.password);
    this.#requiresLoopback = hasToken && this.#url.protocol === "http:" && !settings.allowTokenInClear;
    // The global agent may lead to a proxy on this host, which would pass the token on.
    const direct = this.#requiresLoopback && new http.Agent({ keepAlive: true, timeout: IDLE_CONNECTION_MS });
    this.#agent = direct || settings.agent;
  }

  get host(): string {
    return this.#url.host;
  }

  /** Returns the cluster ID that the node reports. It needs no quorum. */
  async identify(scope: Scope, silenceMs?: number): Promise<ClusterId> {
    const response = await this.#request({ method: "GET", route: "/livez", silenceMs }, scope);
    const error = await readError(response);
    // After any other error, a proxy has denied the path.
    if (error.retryable) throw error;
    if (response.headers["kvd-node"] && !response.headers["kvd-feature-level"]) this.#membership.hasOlderNode = true;
    return response.headers[CLUSTER_HEADER] as ClusterId;
  }

  /** Returns the cluster's feature level. It is undefined without the view permission, or if any node is slow. */
  async #readLevel(scope: Scope): Promise<number | undefined> {
    const limited = new Scope(Math.min(LEVEL_WAIT_MS, scope.leftMs), scope.signal);
    try {
      const response = await this.#request({ method: "GET", route: "/v1/cluster" }, limited);
      return JSON.parse(await readText(response)).feature_level;
    } catch {
      if (scope.isOver) throw new NotSentError("unavailable", "the node has not reported the feature level yet", true);
      return undefined;
    }
  }

  /** Returns the JSON response, or undefined for status 204. */
  async send<T>(attempt: Attempt, scope: Scope): Promise<T> {
    const shared = attempt.mayShare && !attempt.isUpload && (await this.#commits.send(attempt, scope));
    if (shared) {
      attempt.onResponse?.(shared.status, shared.next_idempotency_key);
      if (shared.status >= 300) throw responseError(shared.status, shared.body);
      return parseResponse<T>(shared.body);
    }

    const response = await this.open(attempt, scope);
    const text = await readText(response);
    let result: T;
    try {
      result = response.statusCode === 204 ? (undefined as T) : parseResponse<T>(text);
    } catch {
      throw new NetworkError(`${this.#url.host}: the response is incomplete or not JSON`);
    }
    attempt.onResponse?.(response.statusCode ?? 0, nextKeyOf(response));
    return result;
  }

  /** The scope also limits reading the response. Its end looks like a network error. */
  async open(attempt: Attempt, scope: Scope): Promise<http.IncomingMessage> {
    if (attempt.route !== "/readyz") {
      if (!this.#membership.isVerified(this)) await this.#membership.verify(this, scope, attempt.silenceMs);
      if (this.#membership.needsLevelCheck) this.#membership.checkLevel(await this.#readLevel(scope));
    }

    const response = await this.#request(attempt, scope);
    const status = response.statusCode ?? 0;
    this.#membership.recordResponse(this, response.headers[CLUSTER_HEADER] as ClusterId);
    if (status < 300) return response;
    // The whole cluster may have been replaced.
    if (status === 421) this.#membership.doubtAll();
    if (status >= 502 && status <= 504) this.#membership.doubt(this);

    // Without a Content-Length, only invalid JSON reveals a truncated error, which then has the reason "http".
    const error = await readError(response);
    if (status === 421 && error instanceof NotSentError) this.#membership.checkSoleEndpoint(this);
    attempt.onResponse?.(status, error.reason === "http" ? undefined : nextKeyOf(response));
    throw error;
  }

  async #request(attempt: Attempt, scope: Scope): Promise<http.IncomingMessage> {
    const { method, body, silenceMs = ATTEMPT_TIMEOUT_MS, patienceMs = 0, hangUpMs } = attempt;
    const isTLS = this.#url.protocol === "https:";
    const { cluster } = this.#membership;
    const headers = {
      ...this.#headers,
      ...attempt.headers,
      ...(cluster && { [CLUSTER_HEADER]: cluster }),
      "Content-Length": body?.length ?? 0,
    };
    const options = { method, path: requestTarget(attempt), headers, agent: this.#agent };
    const request = (isTLS ? https : http).request(this.#url, options);

    const response = await new Promise<http.IncomingMessage>((resolve, reject) => {
      let isConnected = false;
      let received: http.IncomingMessage | undefined;
      const fail = (error: NodeJS.ErrnoException, Failure = NetworkError) => {
        this.#membership.doubt(this);
        const cause = `${this.#url.host}: ${error.message || error.code}`;
        // With TLS 1.3, the client learns only after it has connected that the node has rejected the handshake.
        const wasSent = isConnected && !/ALERT_.*(CERTIFICATE|UNKNOWN_CA)/.test(error.code ?? "");
        if (wasSent) reject(new Failure(cause));
        else reject(new NotSentError("unavailable", `cannot connect to ${cause}`, true));
      };
      const abandon = (why: string) => {
        fail(new Error(why), AbandonedError);
        // The socket of a complete response is about to return to the pool.
        if (!received?.complete) request.destroy();
      };
      const timeOut = () => abandon("timed out");
      const end = (error: unknown) => {
        reject(error);
        request.destroy();
      };

      const cancelConnectTimer = atTime(performance.now() + silenceMs, timeOut);
      const bePatient = () => {
        request.setTimeout(Math.ceil(silenceMs + patienceMs));
        const tell = (readiness: Readiness) => {
          if (readiness.state === "unusable") return abandon(readiness.why);
          try {
            announceReadiness(attempt, readiness);
          } catch (error) {
            end(error);
          }
        };
        const timeoutMs = Math.max(silenceMs - PROBE_INTERVAL_MS, PROBE_TIMEOUT_MS);
        request.once("close", this.#probes.subscribe({ timeoutMs, tell }));
        if (hangUpMs === undefined) return;
        const hangUp = () => received || end(new HangUpError());
        request.once("close", atTime(performance.now() + hangUpMs, hangUp));
      };
      const onConnect = () => {
        if (this.#requiresLoopback && isRemote(request.socket?.remoteAddress)) {
          return end(tokenInClearError(this.#url.host));
        }
        isConnected = true;
        cancelConnectTimer();
        request.setTimeout(Math.ceil(silenceMs), timeOut);
        if (attempt.isUpload) request.setHeader("Expect", "100-continue").once("continue", bePatient);
        else if (patienceMs > 0) bePatient();
        request.end(body);
      };
      request.on("socket", (socket) => {
        if (socket.connecting) socket.once(isTLS ? "secureConnect" : "connect", onConnect);
        else onConnect();
      });
      request.on("response", (response) => {
        received = response;
        resolve(response);
      });
      request.on("error", fail);

      const cancelDeadline = atTime(scope.deadline, timeOut);
      const ignoreSignal = onAbort(scope.signal, () => abandon("canceled"));
      request.once("close", cancelConnectTimer).once("close", cancelDeadline).once("close", ignoreSignal);
    });

    this.hasResponded = true;
    return response;
  }

  /** Probes the node once, only to call the attempt's onReady or onNoneReady. */
  async probe(attempt: Attempt, signal = new AbortController().signal): Promise<void> {
    const readiness = await this.#readiness(PROBE_TIMEOUT_MS, signal);
    if (!signal.aborted) announceReadiness(attempt, readiness);
  }

  async #readiness(timeoutMs: number, signal: AbortSignal): Promise<Readiness> {
    const error = await this.#requireReady(timeoutMs, signal).catch((error: unknown) => error);
    // A proxy may deny or throttle the path, which says nothing against the node.
    if (!isRetryable(error) || error instanceof ThrottledError) return { state: "ready" };
    const unusable: Readiness = { state: "unusable", why: `the node is not ready (${error.message})` };
    if (error instanceof NetworkError || error instanceof NotSentError) return unusable;

    // One shard without a leader makes all nodes unready, although they still serve the other shards.
    const anotherIsReady = Promise.any(this.#peers().map((peer) => peer.#requireReady(timeoutMs, signal)));
    return anotherIsReady.then(
      () => unusable,
      () => ({ state: "noneReady", error }),
    );
  }

  async #requireReady(timeoutMs: number, signal: AbortSignal): Promise<void> {
    const probe = { method: "GET", route: "/readyz", silenceMs: timeoutMs };
    await readText(await this.open(probe, new Scope(timeoutMs, signal)));
  }
}

function announceReadiness(attempt: Attempt, readiness: Readiness): void {
  if (readiness.state === "ready") attempt.onReady?.();
  if (readiness.state === "noneReady") attempt.onNoneReady?.(readiness.error);
}

/** A socket without an address is closed, and cannot send anything. */
function isRemote(address: string | undefined): boolean {
  return address !== undefined && !/^((::ffff:)?127\.|::1$)/.test(address);
}

function tokenInClearError(host: string): KvdError {
  const advice = `use https://${host}, or set allowTokenInClear if a service mesh encrypts the connection`;
  return new NotSentError("token_in_clear", `tokens are sent only over TLS or loopback: ${advice}`);
}

function nextKeyOf(response: http.IncomingMessage): string | undefined {
  return response.headers["next-idempotency-key"] as string | undefined;
}

function requestTarget({ route, params = {} }: Attempt): string {
  const pairs = Object.entries(params).flatMap(([name, values]) =>
    [values ?? []].flat().map((value) => `${encodeURIComponent(name)}=${percentEncode(String(value))}`),
  );
  return pairs.length > 0 ? `${route}?${pairs.join("&")}` : route;
}

/** The connection is reused only if the caller reads all chunks, and is closed otherwise. */
export async function* chunks(response: http.IncomingMessage): AsyncGenerator<string> {
  try {
    yield* response.setEncoding("utf8");
  } catch (error) {
    throw new NetworkError(`the response is incomplete: ${error}`);
  }
}

async function readError(response: http.IncomingMessage): Promise<KvdError> {
  return responseError(response.statusCode ?? 0, await readText(response), response.headers["retry-after"]);
}

async function readText(response: http.IncomingMessage): Promise<string> {
  let text = "";
  for await (const chunk of chunks(response)) text += chunk;
  return text;
}
