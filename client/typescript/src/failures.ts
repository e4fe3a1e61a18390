// What a handler can throw or return, and the reason that its job then keeps.

import { inspect, types } from "node:util";
import { formatMs, MAX_REASON_BYTES, toMs, toReason } from "./arguments.js";
import type { Duration } from "./types.js";

/** kvd rejects a settle with a longer delay, which would end the worker. */
const MAX_DELAY_MS = 10 * 365 * 24 * 3600 * 1000;

/** Throw or return it from a handler to run the job again after a delay, without using up an attempt. */
export class Snooze extends Error {
  override name = "Snooze";
  readonly delay: string;

  constructor(delay: Duration) {
    super(`for ${delay}`);
    this.delay = formatMs(Math.min(toMs("the delay", delay), MAX_DELAY_MS));
  }
}

/** Throw or return it from a handler to make the job a dead letter now. It takes the arguments of Error. */
export class GiveUp extends Error {
  override name = "GiveUp";
}

/** It also recognizes the errors of another realm, such as Node's own under Jest. */
export function isError(value: unknown): value is Error {
  return value instanceof Error || types.isNativeError(value);
}

/** Describes an error and all that it wraps, outermost first, as far as a job can keep that. */
export function describeFailure(thrown: unknown): string {
  let reason = "";
  const errors = new Set([thrown]);
  for (const error of errors) {
    if (reason.length >= MAX_REASON_BYTES) break;
    if (error !== thrown) reason += "; caused by ";
    // A handler can throw any value, even one whose getters or conversion to a string throw.
    try {
      reason += isError(error) || typeof error === "string" ? String(error) : inspect(error);
      if (isError(error)) for (const inner of wrappedBy(error)) errors.add(inner);
    } catch {
      reason += "the handler threw a value that cannot be printed";
    }
  }
  return toReason(reason).toString();
}

/** Returns the cause of an error, the members of an AggregateError, and both halves of a SuppressedError. */
function wrappedBy(wrapper: Error & { errors?: unknown; error?: unknown; suppressed?: unknown }): unknown[] {
  const { cause, errors, error, suppressed } = wrapper;
  const members = Array.isArray(errors) ? errors.slice(0, MAX_REASON_BYTES) : [];
  const halves = suppressed === undefined ? [] : [error, suppressed];
  return [cause, ...members, ...halves].filter((inner) => inner !== undefined && inner !== null);
}
