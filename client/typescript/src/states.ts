// The complete states of leases and locks, of which a response has only a part.

import { toRoute } from "./arguments.js";
import type { Cluster } from "./cluster.js";
import { KvdError } from "./errors.js";
import type { Scope } from "./scope.js";
import type { LeaseState, LockState } from "./types.js";

type LockPage = LockState & { more?: boolean };
type LeasePage = LeaseState & { more?: boolean; next_token?: string; keys_base64?: string[]; locks_base64?: string[] };

export async function readLockState(cluster: Cluster, name: string, scope: Scope): Promise<LockState> {
  const call = { method: "GET", route: toRoute("locks", name) };
  let { more, ...state } = await cluster.send<LockPage>(call, scope);
  while (more) {
    const page = await cluster.send<LockPage>({ ...call, params: { after: state.queue.at(-1)?.token } }, scope);
    state.queue.push(...page.queue);
    more = page.more;
  }
  return state;
}

/** Returns the held locks, each with its holders. */
export async function readLocks(cluster: Cluster, scope: Scope): Promise<LockState[]> {
  const { locks } = await cluster.send<{ locks: LockPage[] }>({ method: "GET", route: "/v1/locks" }, scope);
  return Promise.all(
    locks.map(async (listed) => {
      if (!listed.more) return listed;
      const state = await readLockState(cluster, listed.lock, scope);
      return { ...state, queue: state.queue.filter(({ held }) => held) };
    }),
  );
}

export async function readLeaseState(cluster: Cluster, lease: string, scope: Scope): Promise<LeaseState> {
  const call = { method: "GET", route: toRoute("leases", lease) };
  let page = await cluster.send<LeasePage>(call, scope);
  const pages = [page];
  while (page.more) {
    const token = page.next_token;
    if (!token) throw new KvdError("truncated", `the node lists only a part of lease ${lease}: upgrade it`);
    page = await cluster.send<LeasePage>({ ...call, params: { token } }, scope);
    pages.push(page);
  }
  if (pages.length === 1) return page;

  for (const field of ["keys", "locks"] as const) {
    // A page has the exact bytes only if one of its names is not UTF-8.
    const exact = `${field}_base64` as const;
    const encode = (name: string) => Buffer.from(name).toString("base64");
    if (pages.some((part) => part[exact])) {
      page[exact] = pages.flatMap((part) => part[exact] ?? part[field]?.map(encode) ?? []);
    }
    page[field] = pages.flatMap((part) => part[field] ?? []);
  }
  return page;
}
