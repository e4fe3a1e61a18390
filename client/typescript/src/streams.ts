// Watches of keys and of leaders.

import { toMs } from "./arguments.js";
import { type Cluster, MAX_SILENT_WAIT_MS } from "./cluster.js";
import { chunks } from "./endpoint.js";
import { isRetryable, KvdError, NetworkError, NotSentError } from "./errors.js";
import { parseResponse } from "./responses.js";
import { onAbort, Scope } from "./scope.js";
import type { CallOptions, Change, Listing, LockState, Params, Revision, Ticket } from "./types.js";

type Stream<T> = (scope: Scope) => AsyncGenerator<T>;
type StreamLimits = {
  /** Runs a step of the stream within its timeout and signal. */
  run<R>(step: (scope: Scope) => Promise<R>): Promise<R>;
  /** What the stream has yet to deliver. Until that is nothing, its timeout and its signal are errors. */
  owed: Set<string>;
};

const INITIAL_KEYS = "its initial keys";
const ALL_CHANGES = "the changes up to until";

/**
 * Makes a generator end at a timeout, an abort or return(). The last would otherwise queue behind a pending next().
 * It calls start immediately, but reports all errors through the generator.
 */
export function stoppable<T>(options: CallOptions, start: (limits: StreamLimits) => Stream<T>): AsyncGenerator<T> {
  const { timeout = Infinity, signal } = options ?? {};
  const stop = new AbortController();
  const newScope = () => {
    const caller = new Scope(toMs("timeout", timeout), signal);
    const scope = new Scope(0, stop.signal, caller.leftMs);
    return { scope, ignoreCaller: onAbort(caller.signal, () => stop.abort()) };
  };
  const limits: StreamLimits = {
    run(step) {
      const { scope, ignoreCaller } = newScope();
      return step(scope).finally(ignoreCaller);
    },
    owed: new Set(),
  };

  let stream: Stream<T> | undefined;
  let rejection: unknown;
  try {
    stream = start(limits);
  } catch (error) {
    rejection = error;
  }

  async function* run(): AsyncGenerator<T> {
    if (!stream) throw rejection;
    const { scope, ignoreCaller } = newScope();
    try {
      for await (const item of stream(scope)) {
        if (scope.isOver) break;
        yield item;
      }
    } catch (error) {
      if (!scope.isOver) throw error;
    } finally {
      ignoreCaller();
    }

    if (limits.owed.size === 0) return;
    signal?.throwIfAborted();
    const missing = [...limits.owed].join(" and ");
    throw new KvdError("unavailable", `the watch has timed out before delivering ${missing}: extend its timeout`, true);
  }

  const generator = run();
  const finish = generator.return.bind(generator);
  generator.return = (value) => {
    limits.owed.clear();
    stop.abort();
    return finish(value);
  };
  return generator;
}

/** Without a position in its options, a watch starts at the current revision, and later requests wait for that. */
export function startWatch(
  cluster: Cluster,
  selection: Params,
  options: Params,
  limits: StreamLimits,
): Stream<Revision> {
  const { owed } = limits;
  if (options.initial) owed.add(INITIAL_KEYS);
  if (options.until) owed.add(ALL_CHANGES);

  const params = { ...selection, ...options };
  const hasPosition = options.initial || options.revision || options.since;
  if (hasPosition) return (scope) => streamRevisions(cluster, params, owed, scope);

  const start = limits.run((scope) => readStart(cluster, selection, scope));
  cluster.delayRequestsUntil(start);
  return async function* (scope) {
    const revision = await start;
    scope.wasSent = true;
    if (revision !== undefined) yield* streamRevisions(cluster, { ...params, revision: revision + 1 }, owed, scope);
  };
}

/**
 * Returns the current revision of the watched keys, or undefined if the watch ends first. It holds for all their shards,
 * and every later write exceeds it.
 */
async function readStart(cluster: Cluster, { key, ...range }: Params, scope: Scope): Promise<number | undefined> {
  const params = { ...(key === undefined ? range : { start: key, end: `${key}\0` }), limit: 1, keys_only: true };
  scope.outage = cluster.newOutageReporter();
  try {
    return (await cluster.send<Listing>({ method: "GET", route: "/v1/keys", params, startsWatch: true }, scope))
      .revision;
  } catch (error) {
    if (!scope.isOver) throw error;
    return undefined;
  }
}

async function* streamRevisions(
  cluster: Cluster,
  params: Params,
  owed: Set<string>,
  scope: Scope,
): AsyncGenerator<Revision> {
  const outage = cluster.newOutageReporter();
  const onNoneReady = (error: KvdError) => outage.recordNoneReady(error);
  const attempt = { method: "GET", route: "/v1/watch", params, onNoneReady };
  let node = cluster.current;
  for (let attempts = 1; !scope.isOver; attempts++) {
    let wasServed = false;
    let failure: KvdError = new NetworkError("the node has ended the watch");
    try {
      // A healthy node reports progress every second, so the attempt's timeout detects one that is unreachable.
      const response = await node.open(attempt, scope);
      scope.wasSent = true;
      // An age would move on.
      attempt.params = { ...attempt.params, until: response.headers["watch-until"]?.toString() ?? params.until };

      // Only the last event of a revision or of the initial keys has an ID, so an incomplete group is sent again.
      const pending: Change[] = [];
      for await (const { id, event, data } of serverSentEvents(chunks(response))) {
        if (event === "error") break; // a permanent one recurs as a status
        if (event === "end") return owed.clear();
        if (event === "put" || event === "delete") pending.push(parseResponse(data));
        if (!id) continue;

        const group = { revision: Number(id), changes: pending.splice(0), initial: attempt.params.initial === true };
        // Without a quorum, a node keeps reporting the same revision.
        if (attempt.params.revision === group.revision + 1) await node.probe(attempt, scope.signal);
        else outage.recordReady();

        attempt.params = { ...attempt.params, initial: undefined, since: undefined, revision: group.revision + 1 };
        wasServed = true;
        if (group.initial || group.changes.length > 0) yield group;
        owed.delete(INITIAL_KEYS);
      }
    } catch (error) {
      if (!isRetryable(error)) throw error;
      scope.wasSent ||= !(error instanceof NotSentError);
      if (!scope.wasSent && attempts === cluster.endpoints.length) throw error;
      failure = error;
    }

    if (!scope.isOver) outage.recordFailure(failure, wasServed, scope.wasSent ? cluster.portHint : "");
    node = cluster.failOver(node);
    await scope.backOff(1, failure);
  }
}

export async function* changesOf(revisions: AsyncGenerator<Revision>): AsyncGenerator<Change> {
  for await (const { changes } of revisions) yield* changes;
}

type ServerSentEvent = { id?: string; event: string; data: string };

async function* serverSentEvents(stream: AsyncIterable<string>): AsyncGenerator<ServerSentEvent> {
  let partial = "";
  for await (const chunk of stream) {
    const events = (partial + chunk).split("\n\n");
    partial = events.pop() ?? "";
    for (const event of events) {
      yield Object.fromEntries(event.split("\n").map((line) => line.split(/: (.*)/s, 2)));
    }
  }
}

export function firstHolder(state: LockState): Ticket | undefined {
  return state.queue.find((ticket) => ticket.held);
}

export async function* streamLeaders(
  cluster: Cluster,
  route: string,
  scope: Scope,
): AsyncGenerator<Ticket | undefined> {
  scope.outage = cluster.newOutageReporter();
  let holder: number | undefined;
  for (;;) {
    const call = { method: "GET", route, params: { holder }, waits: holder !== undefined, pollMs: MAX_SILENT_WAIT_MS };
    const leader = firstHolder(await cluster.send(call, scope));
    scope.outlastsOutages = true;

    const token = leader?.token ?? 0;
    if (token !== holder) yield leader;
    holder = token;
  }
}
