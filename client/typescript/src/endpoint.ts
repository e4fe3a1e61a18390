import * as http from "node:http";
import * as https from "node:https";
import { isRetryable, KvdError, NotSentError, responseError } from "./errors.js";
import { atTime, onAbort, pause, Scope } from "./scope.js";
import type { Params } from "./types.js";

export const ATTEMPT_TIMEOUT_MS = 5_000;
const PROBE_INTERVAL_MS = 2_000;
const PROBE_TIMEOUT_MS = 3_000;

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
  readonly #agent?: https.Agent;

  constructor(url: string, headers: Record<string, string>, peers: () => Endpoint[], agent?: https.Agent) {
    this.#peers = peers;
    this.#url = new URL(url);
    this.#headers = headers;
    this.#agent = agent;
  }

  /** Returns the JSON response, or undefined for status 204. */
  async send<T>(attempt: Attempt, scope: Scope): Promise<T> {
    const response = await this.open(attempt, scope);
    const text = await readText(response);
    try {
      return response.statusCode === 204 ? (undefined as T) : JSON.parse(text);
    } catch (error) {
      throw new KvdError("network", `the response is incomplete or not JSON: ${error}`, true);
    }
  }

  /** The scope also limits reading the response. Its end looks like a network error. */
  async open(attempt: Attempt, scope: Scope): Promise<http.IncomingMessage> {
    const { method, body, silenceMs = ATTEMPT_TIMEOUT_MS, patienceMs = 0 } = attempt;
    const isTLS = this.#url.protocol === "https:";
    const headers = { ...this.#headers, ...attempt.headers, "Content-Length": body?.length ?? 0 };
    const options = { method, path: requestTarget(attempt), headers, agent: this.#agent };
    const request = (isTLS ? https : http).request(this.#url, options);

    const response = await new Promise<http.IncomingMessage>((resolve, reject) => {
      let isConnected = false;
      let received: http.IncomingMessage | undefined;
      const fail = (error: NodeJS.ErrnoException) => {
        const cause = `${this.#url.host}: ${error.message || error.code}`;
        // With TLS 1.3, the client learns only after it has connected that the node has rejected the handshake.
        const wasSent = isConnected && !/ALERT_.*(CERTIFICATE|UNKNOWN_CA)/.test(error.code ?? "");
        if (wasSent) reject(new KvdError("network", cause, true));
        else reject(new NotSentError("unavailable", `cannot connect to ${cause}`, true));
      };
      const abandon = (why: string) => {
        fail(new Error(why));
        // The socket of a complete response is about to return to the pool.
        if (!received?.complete) request.destroy();
      };
      const timeOut = () => abandon("timed out");

      const cancelConnectTimer = atTime(performance.now() + silenceMs, timeOut);
      const onConnect = () => {
        isConnected = true;
        cancelConnectTimer();
        request.setTimeout(Math.ceil(silenceMs + patienceMs), timeOut);
        request.end(body);
        if (patienceMs > 0) request.once("close", this.#monitor(abandon));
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
    const status = response.statusCode ?? 0;
    if (status >= 300) throw responseError(status, await readText(response));
    return response;
  }

  /** Probes the node until the result is called, because a wait cannot tell a hung node from one without news. */
  #monitor(onFailure: (why: string) => void): () => void {
    const controller = new AbortController();
    const { signal } = controller;
    const probe = async () => {
      await pause(PROBE_INTERVAL_MS, signal);
      while (!signal.aborted) {
        const why = await this.#reasonToLeave(signal);
        if (why && !signal.aborted) return onFailure(why);
        await pause(PROBE_INTERVAL_MS, signal);
      }
    };
    void probe();
    return () => controller.abort();
  }

  async #reasonToLeave(signal: AbortSignal): Promise<string | undefined> {
    const error = await this.#requireReady(signal).catch((error: unknown) => error);
    if (!isRetryable(error)) return undefined; // a proxy may deny the path, which says nothing about the node
    const why = `the node is not ready (${error.message})`;
    if (error.reason === "network" || error instanceof NotSentError) return why;

    // One shard without a leader makes all nodes unready, although they still serve the other shards.
    const anotherIsReady = Promise.any(this.#peers().map((peer) => peer.#requireReady(signal)));
    return anotherIsReady.then(() => why).catch(() => undefined);
  }

  async #requireReady(signal: AbortSignal): Promise<void> {
    await readText(await this.open({ method: "GET", route: "/readyz" }, new Scope(PROBE_TIMEOUT_MS, signal)));
  }
}

function requestTarget({ route, params = {} }: Attempt): string {
  const pairs = Object.entries(params).flatMap(([name, values]) =>
    [values ?? []].flat().map((value) => `${encodeURIComponent(name)}=${encodeURIComponent(value)}`),
  );
  return pairs.length > 0 ? `${route}?${pairs.join("&")}` : route;
}

/** The connection is reused only if the caller reads all chunks, and is closed otherwise. */
export async function* chunks(response: http.IncomingMessage): AsyncGenerator<string> {
  try {
    yield* response.setEncoding("utf8");
  } catch (error) {
    throw new KvdError("network", `the response is incomplete: ${error}`, true);
  }
}

async function readText(response: http.IncomingMessage): Promise<string> {
  let text = "";
  for await (const chunk of chunks(response)) text += chunk;
  return text;
}
