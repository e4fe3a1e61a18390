// Reads a range within a transaction.

import { isUtf8 } from "node:buffer";
import type { Cluster } from "./cluster.js";
import { compareKeys, isWellFormed, keyBytes } from "./keys.js";
import { readRange } from "./reads.js";
import type { Scope } from "./scope.js";
import type { Compare, KeyValue, Params } from "./types.js";

const MAX_PAGE_KEYS = 10_000;

export type Bounds = { prefix?: string; start?: string; end?: string };
/** The values that a transaction has written. A delete is undefined. */
export type OwnWrites = Map<string, { value: Buffer } | undefined>;

export function ownKeyValue(key: string, value: Buffer): KeyValue {
  const text = isUtf8(value) ? value.toString() : undefined;
  return { key, value: Buffer.from(value), text, value_base64: value.toString("base64"), mod_revision: 0, version: 0 };
}

/**
 * Returns the keys as the transaction sees them, a comparison that covers the range up to the last of them, and the
 * stored keys that it covers.
 */
export async function readMerged(
  cluster: Cluster,
  bounds: Bounds,
  options: Params,
  writes: OwnWrites,
  scope: Scope,
): Promise<{ kvs: KeyValue[]; compare: Compare; compared: KeyValue[] }> {
  const limit = Number(options.limit) || Infinity;
  const order = (a: KeyValue, b: KeyValue) => (options.reverse ? -1 : 1) * compareKeys(a.key, b.key);
  const own = new Map([...writes].filter(([key]) => isWithin(bounds, key)));

  // Each of the transaction's own writes can hide one stored key.
  const { stored, revision } = await readAtLeast(cluster, { ...bounds, ...options }, limit + own.size, scope);
  const merged = stored.filter(({ key }) => !own.has(key));
  for (const [key, put] of own) {
    if (put)
      merged.push(options.keys_only ? ({ key, mod_revision: 0, version: 0 } as KeyValue) : ownKeyValue(key, put.value));
  }
  const kvs = merged.sort(order).slice(0, limit);

  // A bound in JSON must be UTF-8, so the comparison extends to the next such key, or else to the end of the range.
  const last = kvs[limit - 1];
  const edge = last && [last, ...stored].find((kv) => order(kv, last) >= 0 && isWellFormed(kv.key));
  const cut = edge && (options.reverse ? { start: edge.key } : { end: `${edge.key}\0` });
  const compared = edge ? stored.filter((kv) => order(kv, edge) <= 0) : stored;
  return { kvs, compared, compare: { prefix: "", ...bounds, ...cut, none_newer: revision, count: compared.length } };
}

/** Reads until the range ends, or until it has enough keys and the last one is UTF-8. */
async function readAtLeast(
  cluster: Cluster,
  params: Params,
  count: number,
  scope: Scope,
): Promise<{ stored: KeyValue[]; revision: number }> {
  const limit = count === Infinity ? undefined : Math.min(count, MAX_PAGE_KEYS);
  let { kvs: stored, revision, next_token } = await readRange(cluster, { ...params, limit }, scope);
  while (next_token && (stored.length < count || !isWellFormed(stored.at(-1)?.key ?? ""))) {
    const page = await readRange(cluster, { ...params, limit, token: next_token }, scope);
    stored.push(...page.kvs);
    next_token = page.next_token;
  }
  return { stored, revision };
}

export function isWithin({ prefix = "", start = "", end = "" }: Bounds, key: string): boolean {
  const hasPrefix = keyBytes(key).subarray(0, Buffer.byteLength(prefix)).equals(Buffer.from(prefix));
  return hasPrefix && compareKeys(start, key) <= 0 && (end === "" || compareKeys(key, end) < 0);
}
