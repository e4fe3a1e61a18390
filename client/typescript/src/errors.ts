import { parseResponse } from "./responses.js";

const MAX_RETRY_AFTER_MS = 60_000; // so that a wrong header or clock cannot stall a worker

/**
 * A failed request. If the reason is "outcome_unknown" or "request_expired", a write may have been applied. With
 * "answer_lost", it was.
 */
export class KvdError extends Error {
  override name = "KvdError";
  readonly reason: string;
  readonly retryable: boolean;
  /** The revision of the key whose condition has failed, or the oldest one that is not compacted. */
  readonly revision?: number;
  /** The counter that is out of bounds, or a key on which a transaction has conflicted. */
  readonly key?: string;

  constructor(reason: string, message: string, retryable = false, revision?: number, key?: string) {
    super(`${reason}: ${message}`);
    this.reason = reason;
    this.retryable = retryable && reason !== "answer_lost"; // the write was applied
    this.revision = revision;
    this.key = key;
  }
}

/** An attempt that failed before a node could read the request. */
export class NotSentError extends KvdError {}

/** An attempt that has no complete response. */
export class NetworkError extends KvdError {
  constructor(message: string) {
    super("network", message, true);
  }
}

/** An attempt that the client has given up on. */
export class AbandonedError extends NetworkError {}

/** A wait whose connection the client has closed before a proxy would. Nothing has failed, so it is resent at once. */
export class HangUpError extends NetworkError {
  constructor() {
    super("the client has closed a silent connection");
  }
}

/** A rejection that says nothing about earlier attempts, such as for an expired token or a quota that has just filled. */
export class InconclusiveError extends KvdError {}

/** A proxy's status 408 or 429. */
export class ThrottledError extends KvdError {
  readonly retryAfterMs: number;

  /** retryAfter is the header, which has seconds or a date. */
  constructor(reason: string, message: string, retryAfter = "") {
    super(reason, message, true);
    const ms = /^\d+$/.test(retryAfter) ? 1000 * Number(retryAfter) : Date.parse(retryAfter) - Date.now();
    this.retryAfterMs = ms > 0 ? Math.min(ms, MAX_RETRY_AFTER_MS) : 0;
  }
}

/** Reports whether an error is a KvdError with one of the reasons. */
export function hasReason(error: unknown, ...reasons: string[]): boolean {
  return error instanceof KvdError && reasons.includes(error.reason);
}

export function isRetryable(error: unknown): error is KvdError {
  return error instanceof KvdError && error.retryable;
}

/** Returns a rejection handler that turns one reason into undefined. */
export function ignoring(reason: string): (error: unknown) => undefined {
  return (error) => {
    if (!hasReason(error, reason)) throw error;
  };
}

export function responseError(status: number, body: string, retryAfter?: string): KvdError {
  let error: { reason?: string; message?: string; revision?: number; key?: string } = {};
  try {
    error = parseResponse<{ error?: typeof error }>(body).error ?? {};
  } catch {
    // A proxy's errors are not JSON.
  }

  const { reason = "http", message = `status ${status}: ${body}`, revision, key } = error;
  if (status === 421 && reason === "other_cluster") return new NotSentError("unavailable", message, true);
  if (status === 408 || status === 429) return new ThrottledError(reason, message, retryAfter);
  if ([502, 503, 504].includes(status)) return new KvdError(reason, message, true);
  if (reason === "http" || [401, 403, 500, 507].includes(status)) return new InconclusiveError(reason, message);
  return new KvdError(reason, message, false, revision, key);
}
