// Tests the requests of a worker for a prefix against a scripted node, on a virtual clock. Shard N has the source 10 N.

import assert from "node:assert/strict";
import { describe, type TestContext, test } from "node:test";
import type { WorkOptions } from "kvd";
import { fails } from "./helpers.js";
import { type Exchange, newManualHandler, startScriptedNode, startWorker } from "./workerhelpers.js";

/** All jobs have the same ID, and their queue as their text. */
function deliver(pop: Exchange, queues: string[], fields: object = {}): void {
  const messages = queues.map((queue) => ({ id: "m", queue, text: queue, attempts: 1, ...fields }));
  pop.reply({ messages, shard: sourceOf(pop) / 10 });
}

const sourceOf = (pop: Exchange) => Number(pop.params.get("source"));
const outcomesOf = (settle: Exchange) => settle.entries.map(({ outcome, queue }) => `${outcome} ${queue}`);

async function start(t: TestContext, options: WorkOptions = {}) {
  const node = await startScriptedNode(t);
  const handler = newManualHandler();
  const worker = startWorker(t, node.client, handler.handle, { asPrefix: true, ...options });
  const find = async (shard: number) => {
    const search = await node.other();
    search.reply({ shard, source: 10 * shard });
    await node.clock.idle();
    return search;
  };
  /** Finishes all handlers and requests. */
  const stop = async () => {
    for (const pop of node.pops.splice(0)) pop.reply({}, 204);
    await node.clock.idle();
    const stopped = worker.stop();
    for (const run of handler.runs.values()) run.resolve();
    for (await node.clock.idle(); node.settles.length + node.pops.length > 0; await node.clock.idle()) {
      for (const request of [...node.settles.splice(0), ...node.pops.splice(0)])
        request.reply({}, request.body ? 200 : 204);
    }
    await stopped;
  };
  return { node, handler, worker, find, stop };
}

describe("feeds", { timeout: 240_000 }, () => {
  test("requests have the options, and jobs their queue", async (t) => {
    const { node, handler, worker, find, stop } = await start(t, { concurrency: 3, maxInFlight: 5, dead: true });
    const search = await find(1);
    const pop = await node.pop();
    deliver(pop, ["a", "b"]);
    assert.equal((await handler.started("b")).job.queue, "b");
    for (const run of handler.runs.values()) run.resolve();
    const settle = await node.confirm();

    const sent = (name: string) => [search, pop, settle].map(({ params }) => params.get(name));
    assert.deepEqual(sent("max_in_flight"), ["5", "5", null]);
    assert.deepEqual(sent("dead"), ["true", "true", "true"]);
    assert.deepEqual(sent("wait"), ["50000ms", null, null]);
    assert.deepEqual([sourceOf(pop), pop.count, outcomesOf(settle)], [10, 3, ["ack a", "ack b"]]);
    await stop();
    assert.deepEqual(worker.errors, []);
  });

  test("an overdue pop gives up its handlers, and shards with a backlog take turns", async (t) => {
    const { node, handler, find, stop } = await start(t);
    await find(1);
    const overdue = await node.pop();
    await node.clock.advance(500);
    await find(2);
    let pop = await node.pop();
    deliver(overdue, ["late"]);
    assert.deepEqual(outcomesOf(await node.confirm()), ["release late"]);

    const sources = [];
    for (const queue of "abcd") {
      sources.push(sourceOf(pop));
      deliver(pop, [queue]);
      (await handler.started(queue)).resolve();
      await node.confirm();
      pop = await node.pop();
    }
    assert.deepEqual([sources, handler.runs.has("late")], [[20, 10, 20, 10], false]);
    pop.reply({}, 204);
    await stop();
  });

  test("a slow pop keeps its handlers unless another shard has jobs", async (t) => {
    const { node, handler, find, stop } = await start(t);
    await find(1);
    const pop = await node.pop();
    await node.clock.advance(1000);
    await find(1);
    assert.equal(node.pops.length, 0);
    deliver(pop, ["a"]);
    await handler.started("a");
    await stop();
  });

  test("a busy worker keeps searching, and renews each shard separately", async (t) => {
    const { node, find, stop } = await start(t, { concurrency: 3 });
    await find(1);
    deliver(await node.pop(), ["a", "b"]);
    await find(2);
    deliver(await node.pop(), ["c"]);
    await find(1);
    await node.clock.advance(4999);
    await assert.rejects(node.other(), /has not sent/);
    await node.clock.advance(1);
    await find(1);
    await node.clock.advance(5000);
    const renewals = [await node.confirm(), await node.confirm()].map(outcomesOf).sort();
    assert.deepEqual([renewals, node.pops.length], [[["renew a", "renew b"], ["renew c"]], 0]);
    await stop();
  });

  test("the worker returns for a suspect", async (t) => {
    const { node, handler, find, stop } = await start(t, { concurrency: 3 });
    await find(1);
    deliver(await node.pop(), ["a"]);
    await find(2);
    deliver(await node.pop(), ["suspect"], { alone: true });
    assert.deepEqual(outcomesOf(await node.confirm()), ["release suspect"]);
    await find(3);
    (await handler.started("a")).resolve();
    await node.confirm();
    const again = await node.pop();
    assert.equal(sourceOf(again), 20);
    again.reply({}, 204);
    await stop();
  });

  test("a rejection affects only its queue", async (t) => {
    const { node, handler, worker, find, stop } = await start(t, { concurrency: 5 });
    const reject = (index: number, reason: string) => ({ index, reason, message: "no" });
    await find(1);
    deliver(await node.pop(), ["denied", "full", "gone", "ok"]);
    await node.clock.advance(10_000);
    (await node.settle()).reply({ missing: [2], rejected: [reject(0, "denied"), reject(1, "over_quota")] });
    await node.clock.advance(999);
    const lost = [...handler.runs.values()].map(({ job }) => job.lost);
    assert.deepEqual([lost, node.settles.length], [[true, false, true, false], 0]);
    await node.clock.advance(1);
    assert.deepEqual(outcomesOf(await node.confirm()), ["renew full"]);

    (await handler.started("full")).reject(new Error("declined"));
    (await node.settle()).reply({ rejected: [reject(0, "over_quota")] });
    await find(1);
    assert.deepEqual([node.pops.length, node.settles.length], [1, 0]);
    assert.deepEqual(
      worker.errors.map(({ reason }) => reason),
      ["denied", "over_quota", "not_taken", undefined, "over_quota"],
    );
    await stop();
  });

  test("a resent ack that is missing is no error", async (t) => {
    const { node, handler, worker, find, stop } = await start(t, { concurrency: 2 });
    await find(1);
    deliver(await node.pop(), ["a"]);
    (await handler.started("a")).resolve();
    (await node.settle()).reply({ error: { reason: "outcome_unknown" } }, 504);
    await node.clock.advance(100);
    (await node.settle()).reply({ missing: [0] });
    await stop();
    assert.deepEqual(
      worker.errors.filter(({ reason }) => reason === "not_taken"),
      [],
    );
  });

  const unknownRoute = { reason: "not_found", message: "unknown endpoint /v1/queue-sets/t/source: see" };
  const unknownLimit = { reason: "invalid", message: 'POST /v1/queues/{name}/pop has no parameter "max_in_flight"' };
  for (const [options, status, error, reason] of [
    [{ asPrefix: true }, 404, unknownRoute, "unsupported"],
    [{ maxInFlight: 1 }, 400, unknownLimit, "unsupported"],
    [{ asPrefix: true }, 409, { reason: "refused" }, "refused"],
    [{ maxInFlight: 1 }, 409, { reason: "refused" }, "refused"],
  ] as const) {
    test(`an old cluster ends a worker with ${Object.keys(options)} as ${reason}`, async (t) => {
      const node = await startScriptedNode(t);
      const worker = startWorker(t, node.client, () => {}, options);
      (await ("asPrefix" in options ? node.other() : node.pop())).reply({ error }, status);
      await fails(worker.done, reason);
    });
  }

  test("a limit has a range", async (t) => {
    const node = await startScriptedNode(t);
    for (const maxInFlight of [0, 1001]) {
      await assert.rejects(
        node.client.work("q", () => {}, { maxInFlight }),
        /1 to 1000/,
      );
      await assert.rejects(node.client.pop("q", { maxInFlight }), /1 to 1000/);
    }
  });
});
