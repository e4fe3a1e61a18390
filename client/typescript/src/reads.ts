// The reads that the client and its transactions share.

import { encodeTxn, toJobName, toRoute } from "./arguments.js";
import type { Cluster } from "./cluster.js";
import { ignoring, KvdError } from "./errors.js";
import type { Scope } from "./scope.js";
import type { JobInfo, JobState, KeyValue, Listing, Params, TxnResult } from "./types.js";

/** The limit on the operations of a transaction, and also on its comparisons. */
const MAX_TXN_ITEMS = 10_000;

/** Fails as a node would, but before any request. */
export function checkSize(count: number, items: string): void {
  if (count > MAX_TXN_ITEMS) throw new KvdError("invalid", `${count} ${items}, the limit is ${MAX_TXN_ITEMS}`);
}

export function readKey(cluster: Cluster, params: Params, scope: Scope): Promise<KeyValue | undefined> {
  return cluster.send<KeyValue>({ method: "GET", route: "/v1/keys", params }, scope).catch(ignoring("not_found"));
}

/** Reads distinct keys from one snapshot. */
export async function readKeys(cluster: Cluster, keys: string[], scope: Scope): Promise<Map<string, KeyValue>> {
  checkSize(keys.length, "keys");
  const found = new Map<string, KeyValue | undefined>();
  let snapshot: number | undefined;

  // A response has room for 8 MiB. The keys that it leaves out may change before the next request.
  for (let unread = keys; unread.length > 0; unread = unread.filter((key) => !found.has(key))) {
    const gets = unread.map((key) => ({ get: { key } }));
    const call = { method: "POST", route: "/v1/txn", body: encodeTxn(gets, {}), isRepeatable: true };
    const { results, revision } = await cluster.send<TxnResult>(call, scope);
    for (const [index, key] of unread.entries()) {
      const result = results[index]?.get;
      if (!result) continue;
      const kv = result.kv ?? undefined;
      const isInSnapshot = snapshot === undefined || (kv && kv.mod_revision <= snapshot);
      found.set(key, isInSnapshot ? kv : await readKey(cluster, { key, revision: snapshot }, scope));
    }
    snapshot ??= revision;
  }
  return byKey(keys.map((key) => found.get(key)));
}

/** Omits the missing keys. */
export function byKey(kvs: (KeyValue | undefined)[]): Map<string, KeyValue> {
  return new Map(kvs.flatMap((kv) => (kv ? [[kv.key, kv]] : [])));
}

/** Reads one page if there is a limit, and otherwise all. */
export async function readRange(cluster: Cluster, params: Params, scope: Scope): Promise<Listing> {
  const read = (token: Params[string]) => {
    // A token contains the revision of its snapshot.
    const page = token ? { token, revision: undefined, "as-of": undefined } : {};
    return cluster.send<Listing>({ method: "GET", route: "/v1/keys", params: { ...params, ...page } }, scope);
  };

  let { kvs, revision, staleness_ms, next_token } = await read(params.token);
  while (next_token && !params.limit) {
    const page = await read(next_token);
    kvs.push(...page.kvs);
    next_token = page.next_token;
  }
  return { kvs, revision, ...(next_token && { next_token }), ...(staleness_ms !== undefined && { staleness_ms }) };
}

export type Page = { more?: boolean; next_token?: string };

/** Reads one page if there is a limit, and otherwise all. `field` has the items. */
export async function readPages<F extends string, P extends Page & Record<F, unknown[]>>(
  read: (params: Params) => Promise<P>,
  field: F,
  params: Params,
  pageSize?: number,
): Promise<P> {
  if (params.limit) return read(params);

  const items: unknown[] = [];
  let revision: unknown; // of the first page, because the later ones may have newer items
  for (let { token } = params; ; ) {
    const page = await read({ ...params, limit: pageSize, token });
    revision ??= Reflect.get(page, "revision");
    items.push(...page[field]);
    token = page.next_token;
    if (token) continue;
    if (page.more)
      throw new KvdError("truncated", `the node lists only ${items.length} ${field}: upgrade it, or pass a limit`);
    return { ...page, ...(revision === undefined ? {} : { revision }), [field]: items };
  }
}

export type StoredJob = { state: JobState; push_id?: string; has_next?: boolean; next?: object };

export async function readJob(cluster: Cluster, queue: string, name: string, scope: Scope): Promise<StoredJob> {
  const call = { method: "GET", route: toRoute("queues", queue, "job"), params: { name: toJobName(name) } };
  return cluster.send<StoredJob>(call, scope);
}

export function toJobInfo(stored: StoredJob): JobInfo | undefined {
  if (stored.state === "none") return undefined;
  if (!("since" in stored)) throw new KvdError("unsupported", "the node reports only the state of a job: upgrade it");

  return stored as JobInfo;
}
