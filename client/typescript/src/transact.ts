// Optimistic transactions. After a conflict, a latch gives the next run its turn on the keys.

import { encodeTxn, formatMs, toFences, toParams, toRoute } from "./arguments.js";
import { checkCallback } from "./callbacks.js";
import { type Cluster, MAX_SILENT_WAIT_MS } from "./cluster.js";
import { hasReason, isRetryable, KvdError } from "./errors.js";
import { withFences } from "./fences.js";
import type { Scope } from "./scope.js";
import { beginAck } from "./taken.js";
import { RunHistory } from "./timeouts.js";
import { type TransactionBody, TransactionRun } from "./transaction.js";
import type { FenceOptions, Op, TxnResult } from "./types.js";
import { batchCall, MAX_BATCH } from "./waits.js";

export async function runTransaction<T>(cluster: Cluster, fn: TransactionBody<T>, options: FenceOptions): Promise<T> {
  checkCallback("the first argument of transact", fn);
  toParams(options, "fences");
  const fences = toFences(options.fences);
  const scope = cluster.scope(options);
  scope.signal?.throwIfAborted();

  const history = new RunHistory(cluster, scope);
  let latch: string | undefined;
  for (let conflicts = 0; ; conflicts++) {
    const started = performance.now();
    const tx = new TransactionRun(cluster, scope);
    const result = tx.run(fn);
    const [outcome] = await Promise.allSettled([result]);
    const { status } = outcome;
    const returned = performance.now();
    history.noteRun(started, returned, outcome);

    // An exception may stem from reads that never held together, so it counts only if they are still current.
    const ops = status === "fulfilled" ? tx.ops : [];
    const acks = status === "fulfilled" ? tx.acks : [];
    for (const { message } of acks) beginAck(message);
    if (ops.length + tx.compares.length + fences.length === 0 && !scope.isOver) {
      // If this fails, the latch expires.
      if (latch)
        await cluster.current.send({ method: "DELETE", route: toRoute("latches", latch) }, scope).catch(() => {});
      return result;
    }

    const body = encodeTxn(ops, { compares: tx.compares, fences });
    const isRepeatable = ops.length === 0;
    const mayShare = !isRepeatable && !latch;
    const commit = { method: "POST", route: "/v1/txn", params: { latch }, body, isRepeatable, mayShare };
    const response = withFences([...tx.fences], () => cluster.send<TxnResult>(commit, scope));
    const { succeeded, results } = await response.catch(async (error) => {
      if (hasReason(error, "conflict")) return { succeeded: false, results: [] };
      const hasTimedOut = scope.isOver && hasReason(error, "unavailable");
      if (hasTimedOut && (conflicts > 0 || history.wasTooSlow)) throw await history.timeoutError();
      throw tx.restateBounds(error);
    });
    if (succeeded) {
      if (status === "fulfilled") tx.recordCommit(results);
      return result;
    }

    history.noteConflict(tx.compares);
    // Without a latch, the commit has mostly waited for its turn, and a lost client must not hold a long latch.
    const tookMs = (latch ? performance.now() : returned) - started;

    // A lost message fails the commit like a conflict, but no retry can help.
    // Renewing a batch is a large write, so it first retries with a latch, which rules out a conflict.
    if (conflicts > 0 || acks.length === 1) await requireTaken(cluster, acks, scope);

    // A latch omits increments. If one did not suffice, the commit may have given it up to queue for a counter.
    const latched = latch ? encodeTxn(ops.map(withoutIncrement), { compares: tx.compares, fences }) : body;
    latch = await acquireLatch(cluster, latched, tookMs, scope);
    if (!latch) await scope.backOff(conflicts);
    scope.signal?.throwIfAborted();
    if (scope.isOver) throw await history.timeoutError();
  }
}

/** Renews the messages of each queue together. */
async function requireTaken(cluster: Cluster, acks: TransactionRun["acks"], scope: Scope): Promise<void> {
  const renew = async (queue: string) => {
    const jobs = acks.filter((ack) => ack.queue === queue).map(({ id }) => ({ id, outcome: "renew" }));
    while (jobs.length > 0) {
      const body = Buffer.from(JSON.stringify({ jobs: jobs.splice(0, MAX_BATCH) }));
      const call = { ...batchCall(queue, "settle"), body, isRepeatable: true, isRenewal: true };
      const [id] = (await cluster.send<{ missing?: string[] }>(call, scope)).missing ?? [];
      if (id) throw new KvdError("not_taken", `message ${id} of queue ${JSON.stringify(queue)} is not in flight`);
    }
  };
  await Promise.all([...new Set(acks.map(({ queue }) => queue))].map(renew));
}

/** Replaces an increment with another write of its key. */
function withoutIncrement(op: Op): Op {
  return "increment" in op && "key" in op.increment ? { delete: { key: op.increment.key } } : op;
}

/** Waits for a turn on the keys of a failed transaction. The comparisons keep a commit correct without one. */
async function acquireLatch(cluster: Cluster, body: Buffer, tookMs: number, scope: Scope): Promise<string | undefined> {
  const node = cluster.current;
  let since: number | undefined;
  while (!scope.isOver) {
    // The request keeps its place for as long as a proxy lets it stay silent, unless the node hangs.
    const patienceMs = Math.min(scope.leftMs, MAX_SILENT_WAIT_MS);
    const params = { expected: formatMs(tookMs), timeout: formatMs(patienceMs), since };
    const attempt = { method: "POST", route: "/v1/latches", params, body, patienceMs };
    try {
      return (await node.send<{ latch: string }>(attempt, scope)).latch;
    } catch (error) {
      if (isRetryable(error)) cluster.failOver(node);
      since = error instanceof KvdError && error.reason === "dismissed" ? error.revision : undefined;
      if (since === undefined) break;
    }
  }
  return undefined;
}
