// Tests that no job waits long next to a free handler, and that a name has one run at a time. The node is scripted, and the
// clock is virtual. The visibility timeout is 30 s, so a probation lasts 15 s.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import type { Job } from "kvd";
import { type Entry, newManualHandler, startScriptedNode, startWorker } from "./workerhelpers.js";

type ScriptedNode = Awaited<ReturnType<typeof startScriptedNode>>;

const postponed = (id: string, seconds: number) => ({ id, outcome: "release", alone: true, delay: `${seconds}000ms` });

/** Confirms all settles while time passes, and returns their entries apart from renewals. */
async function pass(node: ScriptedNode, seconds: number): Promise<Entry[]> {
  const entries: Entry[] = [];
  for (let left = seconds; left >= 0; left--) {
    await node.clock.idle();
    while (node.settles.length > 0) {
      entries.push(...(await node.confirm()).entries);
      await node.clock.idle();
    }
    if (left > 0) await node.clock.advance(1000);
  }
  return entries.filter(({ outcome }) => outcome !== "renew");
}

async function stop(node: ScriptedNode, worker: { stop(): Promise<void> }): Promise<void> {
  const stopped = worker.stop();
  await pass(node, 1);
  await stopped;
}

describe("turns", { timeout: 240_000 }, () => {
  test("a suspect waits only for the probation of a long job, and other jobs for its own", async (t) => {
    const node = await startScriptedNode(t);
    const handler = newManualHandler();
    const worker = startWorker(t, node.client, handler.handle, { concurrency: 9, grace: 0 });
    (await node.pop()).deliver(["long"]);
    (await node.pop()).deliver(["suspect"], { alone: true });
    assert.deepEqual([await pass(node, 14), node.pops], [[{ id: "suspect", outcome: "release", alone: true }], []]);

    await pass(node, 1);
    (await node.pop()).deliver(["again"], { alone: true });
    assert.deepEqual([await pass(node, 14), node.pops], [[], []]);
    await pass(node, 1);
    (await node.pop()).deliver(["second"], { alone: true });
    (await node.pop()).deliver(["short"]);
    assert.deepEqual(await pass(node, 0), [postponed("second", 15)]);
    assert.deepEqual([...handler.runs.keys()], ["long", "again", "short"]);
    await stop(node, worker);
  });

  test("a suspect never starts next to a last attempt", async (t) => {
    const node = await startScriptedNode(t);
    const handler = newManualHandler();
    const worker = startWorker(t, node.client, handler.handle, { concurrency: 9, grace: 0, maxAttempts: 3 });
    (await node.pop()).deliver(["last"], { attempts: 3 });
    await pass(node, 15);
    (await node.pop()).deliver(["suspect"], { alone: true }, 15_000);
    (await node.pop()).deliver(["short"]);
    assert.deepEqual([await pass(node, 0), [...handler.runs.keys()]], [[postponed("suspect", 15)], ["last", "short"]]);
    await stop(node, worker);
  });

  test("suspects leave a turn to other jobs", async (t) => {
    const node = await startScriptedNode(t);
    const handler = newManualHandler();
    const worker = startWorker(t, node.client, handler.handle, { concurrency: 9, grace: 0 });
    for (const id of ["a", "b", "c"]) {
      (await node.pop()).deliver([id], { alone: true });
      await pass(node, 10);
      (await handler.started(id)).resolve();
      await pass(node, 0);
    }
    (await node.pop()).deliver(["suspect"], { alone: true });
    (await node.pop()).deliver(["short"]);
    assert.deepEqual([await pass(node, 0), handler.runs.has("short")], [[postponed("suspect", 15)], true]);
    await stop(node, worker);
  });

  test("an ack in doubt delays no other job", async (t) => {
    const node = await startScriptedNode(t);
    const worker = startWorker(t, node.client, (job: Job) => job.id === "doubt" && node.client.ack("q", job));
    (await node.pop()).deliver(["doubt"]);
    (await node.other()).reply({ error: { reason: "answer_lost" } }, 409);
    const blocked = await node.settle();
    assert.deepEqual(blocked.outcomes, ["fail doubt"]);

    for (const id of ["a", "b", "c"]) {
      (await node.pop()).deliver([id]);
      assert.deepEqual((await node.confirm()).outcomes, [`ack ${id}`]);
    }
    blocked.reply();
    await worker.stop();
  });

  test("a job that another client has locked delays no other job", async (t) => {
    const node = await startScriptedNode(t);
    const handler = newManualHandler();
    const worker = startWorker(t, node.client, handler.handle, { concurrency: 3, grace: 0 });
    (await node.pop()).deliver(["locked", "long"]);
    await node.clock.idle();
    await node.clock.advance(10_000);
    assert.deepEqual((await node.settle()).outcomes, ["renew locked", "renew long"]);
    (await node.pop()).deliver(["short"], {}, 10_000);
    (await handler.started("short")).resolve();
    await node.clock.advance(2000);

    const requests = [await node.settle(), await node.settle(), await node.settle()];
    const byOutcomes = new Map(requests.map((request) => [request.outcomes.join(), request]));
    assert.deepEqual([...byOutcomes.keys()].sort(), ["ack short", "renew locked", "renew long"]);
    byOutcomes.get("ack short")?.reply();
    byOutcomes.get("renew long")?.reply();
    await node.clock.idle();
    handler.runs.get("long")?.resolve();
    assert.deepEqual((await node.confirm()).outcomes, ["ack long"]);
    byOutcomes.get("renew locked")?.reply();
    await stop(node, worker);
  });

  test("a slow batch makes single requests unnecessary", async (t) => {
    const node = await startScriptedNode(t);
    const worker = startWorker(t, node.client, () => {}, { concurrency: 20, grace: 0 });
    (await node.pop()).deliver(Array.from({ length: 20 }, (_, i) => `job${i}`));
    const batch = await node.settle();
    assert.equal(batch.entries.length, 20);
    await node.clock.advance(2000);
    await node.clock.idle();
    assert.equal(node.settles.length, 16);

    batch.reply();
    await node.clock.idle();
    for (const single of node.settles.splice(0)) single.reply({ missing: single.entries.map(({ id }) => id) });
    await node.clock.idle();
    assert.deepEqual([node.settles, worker.errors], [[], []]);
    await stop(node, worker);
  });

  for (const [reason, status, retry] of [
    ["over_quota", 507, postponed("hung", 30)],
    ["invalid", 400, { id: "hung", outcome: "renew", visibility: "30000ms" }], // from a node of 1.5
  ] as const) {
    test(`a shutdown keeps a name taken after the error ${reason}`, async (t) => {
      const node = await startScriptedNode(t);
      const worker = startWorker(t, node.client, newManualHandler().handle, { grace: 0 });
      (await node.pop()).deliver(["hung"], { name: "page" });
      await node.clock.idle();
      const stopped = worker.stop();
      await pass(node, 2);
      await node.clock.advance(1000);
      (await node.settle()).reply({ error: { reason } }, status);
      await node.clock.idle();
      await node.clock.advance(1000);
      assert.deepEqual((await node.confirm()).entries, [retry]);
      await stopped;
    });
  }

  test("a node of 1.5 gets a suspect back without a delay", async (t) => {
    const node = await startScriptedNode(t);
    const handler = newManualHandler();
    const worker = startWorker(t, node.client, handler.handle, { concurrency: 9, grace: 0, maxAttempts: 3 });
    (await node.pop()).deliver(["last"], { attempts: 3 });
    await pass(node, 15);
    (await node.pop()).deliver(["suspect"], { alone: true }, 15_000);
    (await node.settle()).reply({ error: { reason: "invalid" } }, 400);
    assert.deepEqual(await pass(node, 1), [{ id: "suspect", outcome: "release", alone: true }]);
    (await node.pop()).deliver(["short"], {}, 1000);
    await handler.started("short");
    await stop(node, worker);
  });

  test("a named job fails only when its aborted handler has returned", async (t) => {
    const node = await startScriptedNode(t);
    const handler = newManualHandler();
    const worker = startWorker(t, node.client, handler.handle, { concurrency: 2, timeout: 5 });
    const failures = async (seconds: number) =>
      (await pass(node, seconds)).map(({ id, outcome }) => `${outcome} ${id}`);
    (await node.pop()).deliver(["slow", "hung"], { name: "page" });
    assert.deepEqual([await failures(25), handler.runs.get("slow")?.job.signal.aborted], [[], true]);

    handler.runs.get("slow")?.resolve();
    assert.deepEqual([await failures(9), await failures(1)], [["fail slow"], ["fail hung"]]);
    await worker.stop();
  });

  test("a shutdown keeps a name taken while its handler runs", async (t) => {
    const node = await startScriptedNode(t);
    const handler = newManualHandler();
    const worker = startWorker(t, node.client, handler.handle, { concurrency: 2, grace: 0 });
    (await node.pop()).deliver(["slow", "hung"], { name: "page" });
    await node.clock.idle();
    const stopped = worker.stop();
    assert.deepEqual(await pass(node, 2), []);

    handler.runs.get("slow")?.resolve();
    assert.deepEqual(await pass(node, 1), [{ id: "slow", outcome: "release" }, postponed("hung", 30)]);
    await stopped;
  });
});
