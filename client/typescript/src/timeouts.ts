// Explains why a transaction has run out of time: a key on which it kept conflicting, or a slow function.

import { encodeTxn } from "./arguments.js";
import type { Cluster } from "./cluster.js";
import { KvdError } from "./errors.js";
import { isWellFormed, keyBytes } from "./keys.js";
import { Scope } from "./scope.js";
import type { Compare } from "./types.js";

const CONFLICT_SEARCH_MS = 2000; // after the deadline
const MAX_KEY_IN_ERROR = 64; // characters

type FoundConflict = { key?: string; job?: string };

/** What the runs of one transaction have spent its time on. */
export class RunHistory {
  readonly #cluster: Cluster;
  readonly #scope: Scope;
  readonly #timeoutMs: number;
  #conflicts = 0;
  #started = 0;
  #returned = 0;
  #failure?: unknown;
  #compares: Compare[] = [];

  constructor(cluster: Cluster, scope: Scope) {
    this.#cluster = cluster;
    this.#scope = scope;
    this.#timeoutMs = scope.leftMs;
  }

  noteRun(started: number, returned: number, outcome: PromiseSettledResult<unknown>): void {
    this.#started = started;
    this.#returned = returned;
    this.#failure = outcome.status === "rejected" ? outcome.reason : undefined;
  }

  noteConflict(compares: Compare[]): void {
    this.#conflicts++;
    this.#compares = compares;
  }

  /** If the function has had most of the time and still missed the deadline, earlier conflicts are not to blame. */
  get wasTooSlow(): boolean {
    const { deadline } = this.#scope;
    return this.#returned >= deadline && (this.#conflicts === 0 || deadline - this.#started > this.#timeoutMs / 2);
  }

  /** The reason is "conflict" after any conflict. */
  async timeoutError(): Promise<KvdError> {
    const { key, job } = await this.#findConflict();
    const attempts = this.#conflicts === 1 ? "1 attempt" : `${this.#conflicts} attempts`;
    const where = (key ? ` on key ${quoteKey(key)}` : "") + (job ? ` of job ${JSON.stringify(job)}` : "");
    const conflicts = `${attempts} conflicted with other writers${where}`;
    const times = `its function ran for ${this.#lastRun}, and the timeout is ${secondsText(this.#timeoutMs)}`;
    const cause = this.wasTooSlow
      ? `the transaction was too slow: ${times}${this.#conflicts > 0 ? ` (after ${conflicts})` : ""}`
      : `${conflicts}, and the function last ran for ${this.#lastRun}`;
    const failure = this.#failure instanceof Error ? ` (the function failed: ${this.#failure.message})` : "";
    const message = `${cause}; nothing was written${failure}`;
    if (this.#conflicts === 0) return new KvdError("unavailable", message, true);
    return new KvdError("conflict", message, false, undefined, key);
  }

  get #lastRun(): string {
    return secondsText(this.#returned - this.#started);
  }

  /** A failed commit does not say which comparison has failed, because most conflicts end in a retry. */
  async #findConflict(): Promise<FoundConflict> {
    const compares = this.#compares;
    const [first] = compares;
    if (!first) return {};
    if (compares.length === 1 && "key" in first) return { key: first.key };

    const call = { method: "POST", route: "/v1/conflicts", body: encodeTxn([], { compares }), isRepeatable: true };
    const scope = new Scope(CONFLICT_SEARCH_MS, this.#scope.signal);
    // The nodes of 1.5 lack the route, and the conflict matters more than its key.
    return this.#cluster.send<FoundConflict>(call, scope).catch(() => ({}));
  }
}

function secondsText(ms: number): string {
  return `${(ms / 1000).toFixed(1)} s`;
}

function quoteKey(key: string): string {
  const chars = [...key];
  const show = (char: string) =>
    isWellFormed(char) ? JSON.stringify(char).slice(1, -1) : `\\x${keyBytes(char).toString("hex")}`;
  return `"${chars.slice(0, MAX_KEY_IN_ERROR).map(show).join("")}${chars.length > MAX_KEY_IN_ERROR ? "..." : ""}"`;
}
