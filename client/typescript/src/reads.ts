// The reads that the client and its transactions share.

import { toJobName, toRoute } from "./arguments.js";
import type { Cluster } from "./cluster.js";
import { ignoring, KvdError } from "./errors.js";
import type { Scope } from "./scope.js";
import type { JobState, KeyValue, Listing, Params } from "./types.js";

export function readKey(cluster: Cluster, params: Params, scope: Scope): Promise<KeyValue | undefined> {
  return cluster.send<KeyValue>({ method: "GET", route: "/v1/keys", params }, scope).catch(ignoring("not_found"));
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
  for (let { token } = params; ; ) {
    const page = await read({ ...params, limit: pageSize, token });
    items.push(...page[field]);
    token = page.next_token;
    if (token) continue;
    if (page.more)
      throw new KvdError("truncated", `the node lists only ${items.length} ${field}: upgrade it, or pass a limit`);
    return { ...page, [field]: items };
  }
}

export type StoredJob = { state: JobState; push_id?: string };

export async function readJob(cluster: Cluster, queue: string, name: string, scope: Scope): Promise<StoredJob> {
  const call = { method: "GET", route: toRoute("queues", queue, "job"), params: { name: toJobName(name) } };
  return cluster.send<StoredJob>(call, scope);
}
