// The increments of a transaction. It may write each key only once, so several increments of a key become one.

import { definedFields, invalid, isInt64, toInteger, toTxParams } from "./arguments.js";
import type { SumResult } from "./deferred.js";
import { KvdError } from "./errors.js";
import { narrowed } from "./responses.js";
import type { Op, TxIncrementOptions } from "./types.js";

export type Increment = {
  key: string;
  add: bigint;
  min?: bigint;
  max?: bigint;
  ttl?: string;
  ensure_ttl?: string;
  /** The caller's own bounds, if mergeIncrements has shifted them. */
  given?: { min?: bigint; max?: bigint };
  /** The result of each call, with what later calls have added. */
  sums: { result: SumResult; added: bigint }[];
};

const INT64_MIN = -(2n ** 63n);
const INT64_MAX = 2n ** 63n - 1n;

export function newIncrement(key: string, add: bigint, options: TxIncrementOptions, result: SumResult): Increment {
  const params = toTxParams(options, "min", "max", "ttl", "ensureTtl");
  if (params.ttl && params.ensure_ttl) throw new TypeError("ttl and ensureTtl are mutually exclusive");
  const min = options.min === undefined ? undefined : toInteger("min", options.min);
  const max = options.max === undefined ? undefined : toInteger("max", options.max);
  if ((min ?? INT64_MIN) > (max ?? INT64_MAX)) throw invalid("min", options.min, `at most max, which is ${max}`);
  return { ...params, key, add, min, max, sums: [{ result, added: 0n }] };
}

/** The bounds of the result hold exactly if those of both increments do. */
export function mergeIncrements(first: Increment, later: Increment): Increment {
  if ((later.ttl || later.ensure_ttl) && (later.ttl !== first.ttl || later.ensure_ttl !== first.ensure_ttl)) {
    throw new TypeError(`the increments of ${quoted(first)} have different TTL options: pass one to the first only`);
  }
  let { min, max } = later;
  const given = { min, max };
  if (first.min !== undefined && first.min + later.add > (min ?? INT64_MIN)) {
    min = first.min + later.add;
    given.min = (first.given ?? first).min;
  }
  if (first.max !== undefined && first.max + later.add < (max ?? INT64_MAX)) {
    max = first.max + later.add;
    given.max = (first.given ?? first).max;
  }
  if ((min ?? INT64_MIN) > (max ?? INT64_MAX)) throw outOfBounds({ ...first, given });

  const sums = [...first.sums.map(({ result, added }) => ({ result, added: added + later.add })), ...later.sums];
  return { ...first, add: toInteger("the total amount", first.add + later.add), min, max, given, sums };
}

/** Does what kvd would, for a key whose value the transaction knows. It returns the new value. */
export function applyIncrement(increment: Increment, kv: { text?: string } | undefined): Buffer {
  const text = kv ? (kv.text ?? "").trim() : "0";
  if (!/^[+-]?0*\d{1,19}$/.test(text) || !isInt64(BigInt(text))) {
    throw new KvdError("not_a_number", `the value of ${quoted(increment)} is not a 64-bit integer`);
  }
  const sum = BigInt(text) + increment.add;
  if (!isInt64(sum)) throw new KvdError("not_a_number", `the sum for ${quoted(increment)} overflows a 64-bit integer`);
  if (sum < (increment.min ?? INT64_MIN) || sum > (increment.max ?? INT64_MAX)) throw outOfBounds(increment);

  setSum(increment, sum);
  return Buffer.from(String(sum));
}

export function setSum({ sums }: Increment, sum: bigint): void {
  for (const { result, added } of sums) result.set(narrowed(sum - added));
}

export function incrementOp({ key, add, min, max, ttl, ensure_ttl }: Increment): Op {
  return { increment: definedFields({ key, add, min, max, ttl, ensure_ttl }) };
}

function quoted({ key }: Increment): string {
  return JSON.stringify(key);
}

export function outOfBounds(increment: Increment): KvdError {
  const { min, max } = increment.given ?? increment;
  const sides = [
    min !== undefined && `below its minimum of ${min}`,
    max !== undefined && `above its maximum of ${max}`,
  ];
  const message = `counter ${quoted(increment)} would be ${sides.filter(Boolean).join(" or ")}`;
  return new KvdError("out_of_bounds", message, false, undefined, increment.key);
}
