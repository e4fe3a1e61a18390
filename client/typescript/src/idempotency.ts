// The idempotency keys that nodes issue.

import type { Attempt, Endpoint } from "./endpoint.js";
import { hasReason, KvdError, NotSentError } from "./errors.js";
import type { Scope } from "./scope.js";

const KEY_LIFETIME_MS = 10_000; // with its retries, a key is in use for less than the minute that kvd guarantees
const MAX_KEYS = 1024; // a client needs one per concurrent write

export const KEY_REQUEST = { method: "POST", route: "/v1/idempotency-keys" };

/** A point in time. It has two clocks, because the monotonic one stops while a host is suspended. */
class Stamp {
  readonly #monotonic = performance.now();
  readonly #wall = Date.now();

  get isRecent(): boolean {
    const ages = [performance.now() - this.#monotonic, Date.now() - this.#wall];
    return ages.every((age) => age >= 0 && age < KEY_LIFETIME_MS);
  }
}

type IdempotencyKey = {
  text: string;
  /** The start of the attempt that has obtained it. Its end would hide a freeze before the response was read. */
  requested: Stamp;
};

/** The unused keys of one client. */
export class KeyStack {
  readonly #keys: IdempotencyKey[] = [];

  /** Returns undefined if the caller has to request a key. */
  take(): IdempotencyKey | undefined {
    for (let key = this.#keys.pop(); key; key = this.#keys.pop()) {
      if (key.requested.isRecent) return key;
    }
    return undefined;
  }

  add(key: IdempotencyKey): void {
    if (this.#keys.push(key) > MAX_KEYS) this.#keys.shift();
  }

  clear(): void {
    this.#keys.length = 0;
  }
}

/** The attempts of one write. They share a key, so that the write is applied at most once. */
export class KeyedWrite {
  readonly #keys: KeyStack;
  #key?: IdempotencyKey;
  #wasSent = false;
  #hasReplacedKey = false;
  #isFinished = false;

  constructor(keys: KeyStack) {
    this.#keys = keys;
  }

  /** Whether it may have been applied, and may be resent. Once its next key is in use, kvd forgets its result. */
  get isPending(): boolean {
    return this.#wasSent && !this.#isFinished;
  }

  /** Returns false if the write needs requestKey. A key that has aged before its first use is replaced. */
  takeKey(): boolean {
    if (this.#wasSent || this.#key?.requested.isRecent) return true;
    // After a rejection, concurrent writes may still add keys of the same origin.
    this.#key = this.#hasReplacedKey ? undefined : this.#keys.take();
    return this.#key !== undefined;
  }

  async requestKey(node: Endpoint, attempt: Attempt, scope: Scope): Promise<void> {
    const requested = new Stamp();
    let status = 0;
    const onResponse = (received: number) => (status = received);
    const response = await node.send<{ key?: string } | undefined>({ ...attempt, onResponse }, scope).catch((error) => {
      if (status !== 404 && status !== 409) throw error;
      // The node's reason would look like the result of the write.
      throw noKeysError(error.message);
    });
    if (!response?.key) throw noKeysError("the response has none");
    this.#key = { text: response.key, requested };
  }

  /** Makes one attempt, after takeKey has succeeded. */
  async send<T>(node: Endpoint, attempt: Attempt, scope: Scope): Promise<T> {
    const isResend = this.#wasSent;
    const headers = {
      ...attempt.headers,
      "Idempotency-Key": (this.#key as IdempotencyKey).text,
      ...(isResend && { "Idempotency-Retry": "1" }),
    };
    const requested = new Stamp();
    const onResponse = (status: number, nextKey?: string) => {
      if (status >= 500 || !nextKey) return;
      this.#isFinished = true;
      this.#keys.add({ text: nextKey, requested });
    };

    this.#wasSent = true;
    try {
      return await node.send<T>({ ...attempt, headers, onResponse, mayShare: attempt.mayShare && !isResend }, scope);
    } catch (error) {
      const isKeyInvalid = hasReason(error, "idempotency_key_invalid");
      if (isKeyInvalid || hasReason(error, "request_expired")) this.#keys.clear();
      if (isKeyInvalid && isResend) {
        throw new KvdError("outcome_unknown", `a retry failed: ${(error as KvdError).message}`);
      }
      if (isKeyInvalid || error instanceof NotSentError) this.#wasSent = isResend;
      throw error;
    }
  }

  /** Reports whether an attempt has failed only because of its key, and then discards that. It does so once. */
  discardsKeyAfter(error: unknown): boolean {
    if (this.#hasReplacedKey || !hasReason(error, "idempotency_key_invalid")) return false;
    this.#hasReplacedKey = true;
    this.#key = undefined;
    return true;
  }
}

function noKeysError(cause: string): KvdError {
  const advice = "check that it is a node of kvd, and that its upgrade is complete";
  return new KvdError("unsupported", `the endpoint issues no idempotency keys: ${advice} (${cause})`);
}
