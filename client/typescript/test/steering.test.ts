// Tests seeing and steering jobs: puts, cancels of running jobs, pauses, bulk calls and workers of dead letters.

import assert from "node:assert/strict";
import { hostname } from "node:os";
import { json } from "node:stream/consumers";
import { describe, test } from "node:test";
import { Client, GiveUp, type Job, Snooze } from "kvd";
import { client, fails, startMock, startProxy, text, until } from "./helpers.js";
import { newManualHandler, startWorker } from "./workerhelpers.js";

const WORKER = `${hostname()}:${process.pid}`;
const pop = async (queue: string) => (await client.pop(queue, 30)) ?? assert.fail(`${queue} is empty`);
const getJob = async (queue: string, name: string) => (await client.getJob(queue, name)) ?? assert.fail("no job");
const dead = async (queue: string) => (await client.messages(queue, "dead")).messages;

/** Makes a dead letter whose text is its name. */
async function bury(queue: string, name: string): Promise<void> {
  await client.putJob(queue, name, name);
  await client.nack(queue, await pop(queue), { maxAttempts: 1, reason: `${name} has failed` });
}

describe("steering", { concurrency: 4, timeout: 240_000 }, () => {
  test("a put keeps the place of a waiting job", async (t) => {
    await client.putJob(t.name, "hot", "old");
    await client.push(t.name, "later");
    await client.putJob(t.name, "hot", "newer");
    await client.transact((tx) => void tx.putJob(t.name, "hot", "newest"));
    assert.deepEqual([(await pop(t.name)).text, (await pop(t.name)).text], ["newest", "later"]);
  });

  test("a retried pop returns no canceled job", async (t) => {
    await client.pushJob(t.name, "order", "refund");
    const proxy = await startProxy(t);
    proxy.hangs = true;
    const popped = proxy.only.pop(t.name, { visibility: 600 });
    await until(async () => (await client.depth(t.name)).taken);
    await client.cancelJob(t.name, "order", { running: true });
    proxy.hangs = false;
    proxy.disconnect();
    assert.equal(await popped, undefined);
  });

  test("a put replaces a pending job, and runs once more after a taken one", async (t) => {
    const found = [await client.putJob(t.name, "n", "old", { delay: "1h" }), await client.putJob(t.name, "n", "first")];
    const handler = newManualHandler();
    const worker = startWorker(t, client, handler.handle, { concurrency: 2 });
    const first = await handler.started("first");
    found.push(await client.putJob(t.name, "n", "skipped"), await client.putJob(t.name, "n", "last", { priority: 3 }));
    const { state, text, next, worker: holder } = await getJob(t.name, "n");
    assert.deepEqual(found, ["none", "pending", "taken", "taken"]);
    assert.deepEqual(
      [state, text, holder, next?.value, next?.priority],
      ["taken", "first", WORKER, Buffer.from("last"), 3],
    );
    assert.equal(handler.runs.size, 1);

    first.resolve();
    const { job, resolve } = await handler.started("last");
    resolve();
    await worker.stop();
    assert.deepEqual([job.name, job.priority, job.attempts, [...handler.runs.keys()]], ["n", 3, 1, ["first", "last"]]);
    assert.deepEqual([await client.getJob(t.name, "n"), worker.errors], [undefined, []]);
  });

  test("a name yields its value and due time", async ({ name }) => {
    const at = new Date("2100-01-01T00:00:00Z");
    for (const value of [Buffer.from("é"), Buffer.of(0xff), Buffer.of()]) {
      await client.putJob(name, "a/b?c", value, { at, priority: 2 });
      const job = await getJob(name, "a/b?c");
      assert.deepEqual([job.value, job.value_base64], [value, value.toString("base64")]);
      assert.deepEqual([job.state, job.attempts, job.priority, new Date(job.due ?? 0)], ["pending", 0, 2, at]);
    }
  });

  test("a mere state is not taken for an empty job", async (t) => {
    const node = await startMock(t, (_, res) => res.end('{"state": "pending", "push_id": "1"}'));
    await fails(new Client([node.url]).getJob("q", "n"), "unsupported");
  });

  test("a failing job shows its name, last error and worker", async (t) => {
    await client.putJob(t.name, "n", "job", { priority: 4 });
    await client.nack(t.name, await pop(t.name), { reason: "declined" });
    const [waiting] = (await client.messages(t.name, "waiting")).messages;
    const stored = await getJob(t.name, "n");
    const popped = await pop(t.name);
    await client.release(t.name, popped);

    const handler = newManualHandler();
    const worker = startWorker(t, client, handler.handle);
    const { job, resolve } = await handler.started("job");
    const [taken] = (await client.messages(t.name, "taken")).messages;
    for (const seen of [waiting, { ...stored, name: "n" }, popped, job, taken]) {
      assert.deepEqual([seen?.name, seen?.priority, seen?.reason], ["n", 4, "declined"]);
    }
    assert.deepEqual([stored.attempts, taken?.worker], [1, WORKER]);
    resolve();
    await worker.stop();
  });

  test("a cancel of a running job aborts its handler", async (t) => {
    await client.putJob(t.name, "n", "by name");
    const [one, many] = [await client.enqueue(t.name, "by ID"), await client.enqueue(t.name, "in bulk")];
    const handler = newManualHandler();
    const worker = startWorker(t, client, handler.handle, { concurrency: 3, visibility: 9 });
    await handler.started("in bulk");
    assert.equal(await client.cancelJob(t.name, "n"), false);
    await fails(client.cancelMessage(t.name, one), "in_flight");
    assert.deepEqual(await client.cancelMessages(t.name, [many]), { canceled: 0, in_flight: [many] });

    const running = true;
    assert.equal(await client.cancelJob(t.name, "n", { running }), true);
    await client.cancelMessage(t.name, one, { running });
    assert.deepEqual(await client.cancelMessages(t.name, [many], { running }), { canceled: 1, in_flight: [] });
    await until(() => [...handler.runs.values()].every(({ job }) => job.signal.aborted));
    await worker.stop();
    const reasons = worker.errors.map(({ reason }) => reason);
    assert.deepEqual([reasons, await client.purge(t.name)], [["not_taken", "not_taken", "not_taken"], 0]);
  });

  test("a paused queue delivers nothing until a resume", async (t) => {
    assert.equal((await client.depth(t.name)).paused, false);
    await client.pause(t.name);
    await client.push(t.name, "job");
    const handler = newManualHandler();
    const worker = startWorker(t, client, handler.handle);
    assert.equal(await client.pop(t.name, 1), undefined);
    const [listed] = (await client.queues({ prefix: t.name })).queues;
    assert.deepEqual([(await client.depth(t.name)).paused, listed?.paused, handler.runs.size], [true, true, 0]);

    await client.resume(t.name);
    (await handler.started("job")).resolve();
    await worker.stop();
    assert.equal((await client.depth(t.name)).paused, false);
  });

  test("thousands of messages are canceled in one call", async ({ name }) => {
    await client.txn(
      Array.from({ length: 2000 }, (_, i) => ({ push: { queue: name, text: i % 100 ? "bad" : "good" } })),
    );
    const { messages } = await client.messages(name, "waiting");
    const ids = messages.filter(({ text }) => text === "bad").map(({ id }) => id);
    assert.deepEqual(await client.cancelMessages(name, ids), { canceled: 1980, in_flight: [] });
    assert.deepEqual(await client.cancelMessages(name, []), { canceled: 0, in_flight: [] });
    assert.equal(await client.purge(name), 20);
  });

  test("dead letters are retried and dropped in bulk, and keep their names", async ({ name }) => {
    for (const job of ["a", "b", "c", "d"]) await bury(name, job);
    const ids = new Map((await dead(name)).map((letter) => [letter.name, letter.id]));
    const [a = "", b = ""] = [ids.get("a"), ids.get("b")];
    await client.putJob(name, "b", "newer");
    assert.deepEqual(await client.dropDeadLetters(name, [a]), { count: 1, name_in_use: [] });
    await fails(client.retryDead(name, b), "name_in_use");
    assert.deepEqual(await client.retryDeadLetters(name, { all: true }), { count: 2, name_in_use: [b] });
    assert.deepEqual([(await getJob(name, "b")).text, (await getJob(name, "c")).text], ["newer", "c"]);
    assert.equal((await client.dropDeadLetters(name, { all: true })).count, 1);
  });

  test("bulk calls are limited to what was seen", async ({ name }) => {
    await bury(name, "a");
    const depth = await client.depth(name);
    await bury(name, "b");
    const letters = await client.messages(name, "dead");
    await bury(name, "c");
    await assert.rejects(client.dropDeadLetters(name, { all: true }, { upToRevision: undefined as never }), TypeError);
    assert.equal((await client.dropDeadLetters(name, { all: true }, { upToRevision: depth.revision })).count, 1);
    assert.equal((await client.retryDeadLetters(name, { all: true }, { upToRevision: letters.revision })).count, 1);

    const { messages, revision } = await client.messages(name, "waiting");
    await pop(name);
    const canceled = await client.cancelMessages(name, messages, { running: true, upToRevision: revision });
    assert.deepEqual(canceled, { canceled: 0, in_flight: [], changed: [messages[0]?.id] });
  });

  test("a failing queue says why", async ({ name }) => {
    assert.equal((await client.depth(name)).status, "ok");
    for (const job of "abc") await bury(name, job);
    const { status, last_error, failed_by } = await client.depth(name);
    assert.deepEqual([status, last_error, failed_by], ["failing", "c has failed", WORKER]);
    assert.equal((await dead(name))[0]?.failed_by, WORKER);
  });

  test("a dead letter is given as such or by its ID", async ({ name }) => {
    for (const job of "abcde") await bury(name, job);
    const [a, b, c, d, e] = await dead(name);
    assert.ok(a && b && c && d && e);
    await client.retryDead(name, a);
    await client.dropDead(name, b);
    assert.deepEqual(await client.retryDeadLetters(name, [c, d.id]), { count: 2, name_in_use: [] });
    assert.deepEqual(await dead(name), [e]);
  });

  test("a bulk call splits its IDs, and adds up the results", async (t) => {
    const node = await startMock(t, async (req, res) => {
      const { ids } = (await json(req)) as { ids: string[] };
      res.end(JSON.stringify({ canceled: ids.length, count: ids.length, in_flight: [ids[0]], name_in_use: [ids[0]] }));
    });
    const c = new Client([node.url]);
    const ids = Array.from({ length: 10_001 }, (_, i) => String(i));
    assert.deepEqual(await c.cancelMessages("q", ids), { canceled: 10_001, in_flight: ["0", "10000"] });
    assert.deepEqual(await c.retryDeadLetters("q", ids), { count: 10_001, name_in_use: ["0", "10000"] });
  });

  test("a long purge takes as many requests as the depth needs, although producers keep up", async (t) => {
    const limits: unknown[] = [];
    const node = await startMock(t, (req, res) => {
      if (req.method === "GET") return res.end('{"waiting": 90000, "delayed": 0, "taken": 0, "dead": 20000}');
      limits.push(req.headers["purge-limit"]);
      return res.end('{"purged": 50000}');
    });
    assert.equal(await new Client([node.url]).purge("q"), 200_000);
    assert.deepEqual(limits, ["50000", "50000", "50000", undefined]);
  });

  test("a push returns its ID, and a replacement keeps the priority", async ({ name }) => {
    await client.cancelMessage(name, await client.push(name, "canceled"));
    await client.pushJob(name, "n", "old", { priority: 7 });
    await client.transact((tx) => void tx.replaceJob(name, "n", "new"));
    const { messages } = await client.messages(name, "waiting");
    assert.deepEqual(
      messages.map(({ text, priority }) => [text, priority]),
      [["new", 7]],
    );
  });

  test("a bulk call rejects anything but IDs or all", async (t) => {
    const node = await startMock(t, (_, res) => res.end("{}"));
    const c = new Client([node.url]);
    for (const ids of [undefined, "id", {}, { all: false }, [undefined], [{ push_id: "a" }]] as never[]) {
      await assert.rejects(c.cancelMessages("q", ids), TypeError);
      await assert.rejects(c.retryDeadLetters("q", ids), TypeError);
      await assert.rejects(c.dropDeadLetters("q", ids), TypeError);
    }
    await assert.rejects(c.cancelMessages("q", { all: true } as never), TypeError);
    assert.deepEqual(node.requests, []);
  });

  test("a worker of dead letters settles them under the name of their queue", async (t) => {
    const queue = t.name;
    const ends: Record<string, (job: Job) => unknown> = {
      returns: () => {},
      acks: (job) => client.ack(queue, job),
      commits: (job) => client.transact((tx) => [tx.put(queue, job.reason ?? ""), tx.ack(queue, job)]),
      renews: (job) => client.renewMessage(queue, job),
    };
    for (const name of Object.keys(ends)) await bury(queue, name);
    await client.push(queue, "fails later");

    const seen: string[] = [];
    let snoozes = 0;
    const handler = async (job: Job) => {
      if (job.name === "returns" && snoozes++ === 0) throw new Snooze(0);
      await ends[job.name ?? ""]?.(job);
      seen.push(`${job.name}: ${job.reason}`);
    };
    const letters = startWorker(t, client, handler, { dead: true });
    await until(() => seen.length === 4);
    const worker = startWorker(t, client, () => Promise.reject(new GiveUp("410")));
    await until(() => seen.length === 5);
    await Promise.all([worker.stop(), letters.stop()]);

    const expected = [...Object.keys(ends).map((name) => `${name}: ${name} has failed`), "undefined: GiveUp: 410"];
    assert.deepEqual([seen.sort(), letters.errors], [expected.sort(), []]);
    assert.deepEqual([await text(queue), await client.purge(queue)], ["commits has failed", 0]);
  });

  test("the list of queues has a prefix, and is complete beyond a page", async () => {
    const names = Array.from({ length: 1100 }, (_, i) => `{many}/${i}`);
    await client.txn([...names, "{many}-other"].map((queue) => ({ push: { queue, text: "" } })));
    const { queues } = await client.queues({ prefix: "{many}/" });
    assert.deepEqual(queues.map(({ queue }) => queue).sort(), names.sort());

    const first = await client.queues({ prefix: "{many}/", limit: 2 });
    const rest = await client.queues({ prefix: "{many}/", token: first.next_token });
    assert.deepEqual([...first.queues, ...rest.queues].length, names.length);
  });
});
