// The scopes of locks. Every write that starts in one carries the lock's fencing token, whichever client sends it.

import { AsyncLocalStorage } from "node:async_hooks";
import { checkCallback, completeWork } from "./callbacks.js";
import type { Attempt } from "./endpoint.js";
import { KvdError } from "./errors.js";
import type { Membership } from "./membership.js";
import type { Fence, Params } from "./types.js";

/** All copies of this library in a process share these objects, so the fields must never change. */
export type ScopeFence = {
  readonly lock: string;
  readonly token: number;
  /** Is undefined if a proxy withholds the ID. */
  readonly cluster: string | undefined;
  readonly state: "held" | "lost" | "ended";
};

const STORAGE_KEY = Symbol.for("kvd.fences");
const sharedGlobals = globalThis as { [STORAGE_KEY]?: AsyncLocalStorage<readonly ScopeFence[]> };
sharedGlobals[STORAGE_KEY] ??= new AsyncLocalStorage();
const fenceStorage = sharedGlobals[STORAGE_KEY];

/** Returns the fences of the enclosing scopes, outermost first. */
export function currentFences(): readonly ScopeFence[] {
  return fenceStorage.getStore() ?? [];
}

/** Calls fn with exactly these fences, for work that was deferred from their scopes. */
export function withFences<T>(fences: readonly ScopeFence[], fn: () => T): T {
  // Once it is in use, the storage adds a hook to every promise of the process.
  return fences.length === 0 && currentFences().length === 0 ? fn() : fenceStorage.run(fences, fn);
}

/** Calls fn outside the scopes of all locks, for writes that should not depend on them. Explicit fences still apply. */
export function unfenced<T>(fn: () => T): T {
  checkCallback("the argument of unfenced", fn);
  return withFences([], fn);
}

/** The scope of one lock, within those that enclose its creation. */
export class LockScope {
  readonly fences: readonly ScopeFence[];
  #hasEnded = false;

  constructor({ lock, token }: Fence, cluster: string | undefined, isLost: () => boolean) {
    const scope = this;
    const fence: ScopeFence = {
      lock,
      token,
      cluster,
      get state() {
        if (scope.#hasEnded) return "ended";
        return isLost() ? "lost" : "held";
      },
    };
    this.fences = [...currentFences(), fence];
  }

  /** Runs work to its end, which also ends the scope. */
  async run<T>(work: () => T | Promise<T>): Promise<T> {
    try {
      return await withFences(this.fences, async () => {
        const result = await work();
        await completeWork(result);
        return result;
      });
    } finally {
      this.#hasEnded = true;
    }
  }
}

/** The requests that take no fence. Any other that is not a GET does, so a new route cannot lose its fences silently. */
const UNFENCED_ROUTES = [
  /^\w+ \/v1\/(leases|locks|latches|idempotency-keys)(\/|$)/,
  // The pops, renewals and outcomes of deliveries.
  /^POST \/v1\/queues\/[^/]+\/(pop|batch\/pop|settle|[^/]+\/(nack|release|renew))$/,
  /^POST \/v1\/queue-sets\/[^/]+\/(pop|settle)$/,
  /^DELETE \/v1\/queues\/[^/]+\/[^/]+$/,
];
const READ_OPERATIONS = ["get", "range", "job_state"];

/** Returns the fences of the enclosing scopes for a request that is not a GET, unless it writes no keys or jobs. */
export function fencesFor({ method, route, body }: Attempt): readonly ScopeFence[] {
  const fences = currentFences();
  if (fences.length === 0 || UNFENCED_ROUTES.some((pattern) => pattern.test(`${method} ${route}`))) return [];
  return route === "/v1/txn" && isReadOnlyTxn(body) ? [] : fences;
}

function isReadOnlyTxn(body: Buffer | undefined): boolean {
  try {
    // kvd ignores the case of field names, so only the known ones prove anything.
    const { if: _compares, fences: _fences, then = [], else: otherwise = [], ...others } = JSON.parse(String(body));
    const kinds: string[] = [...then, ...otherwise].flatMap(Object.keys);
    return Object.keys(others).length === 0 && kinds.every((kind) => READ_OPERATIONS.includes(kind));
  } catch {
    // The node will explain what is wrong with the body.
    return false;
  }
}

/** Adds the fences that belong to a client's cluster to a query. It fails if kvd is certain to reject one of them. */
export function addFences(params: Params | undefined, fences: readonly ScopeFence[], membership: Membership) {
  const own = fences.filter(({ cluster }) => membership.mayHaveUsed(cluster));
  for (const { lock, state } of own) {
    if (state === "held") continue;
    const name = JSON.stringify(lock);
    const cause = state === "lost" ? `lock ${name} is lost` : `the scope of lock ${name} has ended`;
    const advice = "if it should not depend on that lock, call it within unfenced(() => ...)";
    throw new KvdError("fenced", `the write was not sent, because ${cause}: ${advice}`);
  }

  if (own.length === 0) return params;
  const explicit = [params?.fence ?? []].flat().map(String);
  return { ...params, fence: [...new Set([...explicit, ...own.map(({ lock, token }) => `${lock}=${token}`)])] };
}
