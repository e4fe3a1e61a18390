// Converts the JSON of the HTTP API to results.

import { isUtf8 } from "node:buffer";
import { KvdError } from "./errors.js";
import { keyText } from "./keys.js";
import type { TxnResult } from "./types.js";

// JSON.parse would round these. Within a string, the quotes would be escaped, so it matches only the field of a sum.
const LONG_SUM = /"number":\s*(-?\d{16,})/g;

/** Returns a number if that is exact. */
export function narrowed(integer: bigint): number | bigint {
  return Number.isSafeInteger(Number(integer)) ? Number(integer) : integer;
}

/** Parses a response. Sums are exact, `value` is bytes, and `key` is also set wherever there is `key_base64`. */
export function parseResponse<T>(json: string): T {
  const response = JSON.parse(json.replace(LONG_SUM, '"number":"$1"'));
  decodeFields(response);
  return response;
}

function decodeFields(data: unknown): void {
  if (typeof data !== "object" || data === null) return;
  for (const field of Object.values(data)) decodeFields(field);

  const record = data as Record<string, unknown>;
  const { key_base64, value_base64, text, number } = record;
  if (typeof key_base64 === "string") record.key ??= keyText(Buffer.from(key_base64, "base64"));
  // A response may have a value in only one of its two encodings.
  if (typeof value_base64 === "string") {
    const value = Buffer.from(value_base64, "base64");
    record.value = value;
    if (text === undefined && isUtf8(value)) record.text = value.toString();
  } else if (typeof text === "string") {
    const value = Buffer.from(text);
    record.value = value;
    record.value_base64 = value.toString("base64");
  }
  if (typeof number === "string") record.number = narrowed(BigInt(number));
}

/** Makes the use of a result that kvd could not return an error. `results[0]?.get?.kv` would look like a missing key. */
export function guardMissingResults(txn: TxnResult): TxnResult {
  for (const result of txn.results ?? []) {
    if (!result.error) continue;
    const get = () => {
      throw new KvdError("answer_lost", `the operation was executed, but its result is missing: ${result.error}`);
    };
    for (const kind of ["get", "put", "delete", "range", "increment"]) Object.defineProperty(result, kind, { get });
  }
  return txn;
}
