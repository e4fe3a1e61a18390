// Runs the functions of an application to their end. A function that has returned may not have done its work yet.

import { types } from "node:util";
import { checkFunction, invalid } from "./arguments.js";
import { CommitResult, PushResult } from "./deferred.js";
import { GiveUp, Snooze } from "./failures.js";

export function checkCallback(name: string, fn: unknown): void {
  checkFunction(name, fn);
  if (types.isGeneratorFunction(fn)) throw invalid(name, fn, "no generator, because a call would not run it");
}

/** Reports whether a function's awaited result needs completeWork. */
export function hasWork(result: unknown): boolean {
  return itemsOf(result).some((item) => isPromise(item) || isGenerator(item) || isOutcome(item));
}

/**
 * Waits for the work in a function's awaited result, such as the promises from `items.map(async ...)`. It throws a
 * Snooze or GiveUp that the function has returned, as a handler in Go would.
 */
export async function completeWork(result: unknown): Promise<void> {
  const items = itemsOf(result);
  // Even after a failure it waits for the rest, which would otherwise overlap with a retry.
  const settled = await Promise.allSettled(
    items.map((item) => (isPromise(item) ? Promise.resolve(item).then(completeWork) : undefined)),
  );
  for (const promise of settled) {
    if (promise.status === "rejected") throw promise.reason;
  }

  const outcome = items.find(isOutcome);
  if (outcome) throw outcome;
  if (items.some(isGenerator)) throw new TypeError("the function has returned a generator without running it");
}

/** Flattens nested arrays, even ones that contain themselves. */
function itemsOf(result: unknown): unknown[] {
  const items = new Set([result]);
  for (const item of items) {
    if (Array.isArray(item)) for (const inner of item) items.add(inner);
  }
  return [...items];
}

function isOutcome(value: unknown): boolean {
  return value instanceof Snooze || value instanceof GiveUp;
}

/** It also recognizes the promises of libraries. Some, such as database queries, only run once they are awaited. */
function isPromise(value: unknown): boolean {
  const awaitsCommit = value instanceof CommitResult || value instanceof PushResult;
  return !awaitsCommit && typeof Object(value).then === "function";
}

/** It also recognizes what a compiler emits for a generator, which has the same methods. */
function isGenerator(value: unknown): boolean {
  const { next, throw: raise } = Object(value);
  return typeof next === "function" && typeof raise === "function";
}
