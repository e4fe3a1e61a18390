// Lets concurrent transactions share the request for their commits. A batch carries only the first attempt of a commit.
// Each has its own idempotency key and fences, gets its response without waiting for the others, and is retried alone.

import type { Attempt } from "./endpoint.js";
import { AbandonedError, KvdError, NetworkError, NotSentError } from "./errors.js";
import { atTime, onAbort, Scope } from "./scope.js";

/** kvd's limit for a batch. */
const MAX_COMMITS = 128;
/** Of all entries. A larger request would count as an upload. */
const MAX_COMMIT_BYTES = 64 << 10;

/** A line of the response to a batch. */
export type CommitResponse = { index: number; status: number; body: string; next_idempotency_key?: string };

type Commit = {
  entry: string;
  /** Without a response, the commit has to be sent alone. */
  resolve(response?: CommitResponse): void;
  reject(error: unknown): void;
  /** Tells its batch that nothing waits for its response any more. */
  leave?: () => void;
};

/** The commits that begin in one turn of the event loop share a request to a node. */
export class SharedCommits {
  readonly #host: string;
  readonly #request: (attempt: Attempt, scope: Scope) => Promise<AsyncIterable<string>>;
  readonly #unsent = new Set<Commit>();

  /** request returns the parts of a response. */
  constructor(host: string, request: (attempt: Attempt, scope: Scope) => Promise<AsyncIterable<string>>) {
    this.#host = host;
    this.#request = request;
  }

  /** Returns undefined if the attempt has to be sent alone. */
  async send({ body, headers, params }: Attempt, scope: Scope): Promise<CommitResponse | undefined> {
    const key = headers?.["Idempotency-Key"];
    const entry = JSON.stringify({ body: String(body), idempotency_key: key, fence: params?.fence });
    let commit!: Commit;
    const response = new Promise<CommitResponse | undefined>((resolve, reject) => {
      commit = { entry, resolve, reject };
    });
    if (this.#unsent.add(commit).size === 1) setImmediate(() => this.#dispatch());

    const giveUp = (why: string) => {
      const cause = `${this.#host}: ${why}`;
      commit.reject(
        this.#unsent.delete(commit) ? new NotSentError("unavailable", cause, true) : new AbandonedError(cause),
      );
      commit.leave?.();
    };
    const cancelDeadline = atTime(scope.deadline, () => giveUp("timed out"));
    const ignoreSignal = onAbort(scope.signal, () => giveUp("canceled"));
    try {
      return await response;
    } finally {
      cancelDeadline();
      ignoreSignal();
    }
  }

  #dispatch(): void {
    const batches: Commit[][] = [];
    let bytes = Infinity;
    for (const commit of this.#unsent) {
      const size = Buffer.byteLength(commit.entry) + 1;
      bytes += size;
      if (bytes > MAX_COMMIT_BYTES || batches.at(-1)?.length === MAX_COMMITS) {
        batches.push([]);
        bytes = size;
      }
      batches.at(-1)?.push(commit);
    }
    this.#unsent.clear();

    for (const batch of batches) {
      if (batch.length === 1) batch[0]?.resolve();
      else void this.#sendBatch(batch);
    }
  }

  async #sendBatch(batch: Commit[]): Promise<void> {
    const awaited = new Set(batch);
    const abandoned = new AbortController();
    for (const commit of batch) {
      commit.leave = () => awaited.delete(commit) && awaited.size === 0 && abandoned.abort();
    }

    let status = 0;
    const body = Buffer.from(`{"txns":[${batch.map(({ entry }) => entry).join(",")}]}`);
    const attempt = { method: "POST", route: "/v1/txn-batch", body, onResponse: (code: number) => (status = code) };
    let failure: KvdError | undefined;
    try {
      let rest = "";
      for await (const part of await this.#request(attempt, new Scope(Infinity, abandoned.signal))) {
        const lines = (rest + part).split("\n");
        rest = lines.pop() as string;
        for (const line of lines) {
          const response: CommitResponse = JSON.parse(line);
          const commit = batch[response.index] as Commit;
          awaited.delete(commit);
          commit.resolve(response);
        }
      }
    } catch (error) {
      if (error instanceof KvdError) failure = error;
    }

    // The nodes of 1.5 lack the route, and a proxy may deny it.
    const isRejected = status >= 400 && status < 500 && !failure?.retryable;
    for (const commit of awaited) {
      if (isRejected) commit.resolve();
      else commit.reject(failure ?? new NetworkError(`${this.#host}: the response is incomplete or not JSON`));
    }
  }
}
