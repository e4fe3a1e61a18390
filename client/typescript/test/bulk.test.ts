// Tests reads of many keys, and the requests of large transactions.

import assert from "node:assert/strict";
import { describe, type TestContext, test } from "node:test";
import { Client, type Message, type Transaction } from "kvd";
import { client, fails, KEYS_PATH, startMock, startProxy } from "./helpers.js";

const keysOf = (prefix: string, length = 20) => Array.from({ length }, (_, number) => `${prefix}/${number}`);
const pop = async (queue: string) => (await client.pop(queue, 30)) ?? assert.fail(`${queue} is empty`);

/** Returns a client, and a function that returns the paths of its requests since the last call. */
async function countRequests(t: TestContext): Promise<[Client, () => string[]]> {
  const proxy = await startProxy(t);
  const paths = () => proxy.requests.splice(0).map(({ pathname }) => pathname);
  const isCall = (path: string) => path !== KEYS_PATH && path !== "/readyz";
  return [proxy.only, () => paths().flatMap((path) => (isCall(path) ? [path.replace("/v1/", "")] : []))];
}

async function takeJobs(queue: string): Promise<Message[]> {
  await client.txn(keysOf(queue).map((text) => ({ push: { queue, text } })));
  return Promise.all(keysOf(queue).map(() => pop(queue)));
}

describe("bulk", { timeout: 240_000 }, () => {
  test("getMany takes one request", async (t) => {
    const [c, requests] = await countRequests(t);
    const stored = [...keysOf(t.name, 10).reverse(), `${t.name}\udcff`];
    await client.txn(stored.map((key) => ({ put: { key, value: Buffer.of(0xff), ttl: 600 } })));

    const found = await c.getMany([...keysOf(t.name).reverse(), ...stored]);
    assert.deepEqual([...found.keys()], stored);
    for (const kv of found.values()) assert.deepEqual([kv.value, kv.ttl_ms], [Buffer.of(0xff), 600_000]);
    assert.deepEqual([await c.getMany([]), requests()], [new Map(), ["txn"]]);
  });

  test("the size is checked first", async (t) => {
    const [c, requests] = await countRequests(t);
    const keys = keysOf(t.name, 10_001);
    const read = (tx: Transaction) => tx.getMany(keys);
    const cancel = (tx: Transaction) => Promise.all(keys.map((name) => tx.cancelJob(t.name, name)));
    assert.equal((await client.getMany(keys.slice(1))).size, 0);
    await fails(c.getMany(keys), "invalid");
    await fails(c.transact(read), "invalid");
    await fails(c.transact(cancel), "invalid");
    await fails(
      c.transact((tx) => tx.jobStates(keys.map((name) => [t.name, name]))),
      "invalid",
    );
    await assert.rejects(c.getMany("key" as never), /list of keys/);
    assert.deepEqual(requests(), []);
  });

  test("values can exceed a response", async (t) => {
    for (const key of keysOf(t.name, 10)) await client.put(key, Buffer.alloc(1_000_000));
    const sizes = [...(await client.getMany(keysOf(t.name))).values()].map(({ value }) => value.length);
    assert.deepEqual(sizes, Array(10).fill(1_000_000));
  });

  test("keys that change between responses are read at the first revision", async (t) => {
    const get = (key: string, mod_revision: number) => ({ get: { kv: { key, mod_revision } } });
    const responses = [
      { revision: 7, results: [get("a", 1), ...Array(3).fill({ error: "-" })] },
      { revision: 9, results: [get("same", 7), get("changed", 8), { get: { kv: null } }] },
    ];
    const node = await startMock(t, (_, res, { searchParams }) => {
      const old = { key: searchParams.get("key"), mod_revision: Number(searchParams.get("revision")) - 1 };
      res.end(JSON.stringify(responses.shift() ?? old));
    });
    const found = await new Client([node.url]).getMany(["a", "same", "changed", "deleted"]);
    const revisions = [...found.values()].map((kv) => kv.mod_revision);
    assert.deepEqual(revisions, [1, 7, 6, 6]);
  });

  test("a transaction sees its own writes", async (t) => {
    const [c, requests] = await countRequests(t);
    const key = (number: number) => `${t.name}/${number}`;
    await client.txn([1, 2, 3].map((number) => ({ put: { key: key(number), text: "1" } })));
    const found = await c.transact((tx) => {
      tx.put(key(0), "new");
      tx.delete(key(1));
      tx.increment(key(2), 2);
      return tx.getMany(keysOf(t.name));
    });
    const texts = [...found].map(([key, kv]) => `${key}=${kv.text}`);
    assert.deepEqual(texts, [`${key(0)}=new`, `${key(2)}=3`, `${key(3)}=1`]);
    assert.deepEqual(requests(), ["txn", "txn"]);
  });

  test("the commit validates missing and present keys", async ({ name }) => {
    for (const before of [undefined, "1"]) {
      const seen: unknown[] = [];
      await client.transact(async (tx) => {
        seen.push((await tx.getMany(keysOf(name))).get(`${name}/7`)?.text);
        if (seen.length === 1) await client.increment(`${name}/7`);
        tx.put(name, "");
      });
      assert.deepEqual(seen, [before, before ? "2" : "1"]);
    }
  });

  test("jobs take one request", async (t) => {
    const [c, requests] = await countRequests(t);
    const jobs = await takeJobs(t.name);
    const results = await c.transact((tx) =>
      jobs.flatMap((job) => {
        const queue = job.text ?? "";
        tx.ack(t.name, job);
        tx.push(queue, "");
        return [tx.pushJob(queue, "a", ""), tx.replaceJob(queue, "a", ""), tx.pushJob(queue, "a", "")];
      }),
    );
    const want = jobs.flatMap(() => [true, true, false]);
    assert.deepEqual(await Promise.all(results), want);
    assert.deepEqual([requests(), (await client.depth(t.name)).taken], [["txn"], 0]);
  });

  test("counters take one read", async (t) => {
    const [c, requests] = await countRequests(t);
    const listed = await c.transact((tx) => {
      for (const key of keysOf(t.name)) {
        tx.increment(key);
        tx.increment(`-${key}`);
        tx.delete(`-${key}`);
      }
      return tx.list(t.name);
    });
    assert.deepEqual([listed.length, requests()], [20, ["txn", "keys", "txn", "txn"]]);
  });

  test("a conflict renews no batch, and a lost message fails it", async (t) => {
    const [c, requests] = await countRequests(t);
    const ack = (jobs: Message[]) => async (tx: Transaction) => {
      if (!(await tx.get(t.name))) await client.put(t.name, "");
      for (const job of jobs) tx.ack(t.name, job);
    };
    await c.transact(ack(await takeJobs(t.name)));
    assert.deepEqual(requests(), ["keys", "txn", "latches", "keys", "txn"]);

    const jobs = await takeJobs(t.name);
    await client.ack(t.name, jobs[7] as Message);
    await fails(c.transact(ack(jobs)), "not_taken");
    const settle = `queues/${encodeURIComponent(t.name)}/settle`;
    assert.deepEqual(requests(), ["keys", "txn", "latches", "keys", "txn", settle]);
    assert.equal((await client.depth(t.name)).taken, jobs.length - 1);
  });

  test("an awaited cancel has the result of its commit", async ({ name }) => {
    await client.pushJob(name, "taken", "");
    await pop(name);
    await client.pushJob(name, "pending", "");
    const { early, cancels } = await client.transact(async (tx) => {
      const cancels = ["pending", "pending", "taken", "none"].map((job) => tx.cancelJob(name, job));
      const pushed = await tx.pushJob(name, "taken", "");
      return { early: [...(await Promise.all(cancels)), pushed], cancels };
    });
    assert.deepEqual(early, [true, false, false, false, false]);
    assert.deepEqual(await Promise.all(cancels), early.slice(0, 4));
  });

  test("reads that are issued together share a request", async (t) => {
    const [c, requests] = await countRequests(t);
    const queues = keysOf(t.name);
    const all = (result: unknown) => queues.map(() => result);
    const calls: [(tx: Transaction, queue: string) => PromiseLike<unknown>, unknown][] = [
      [(tx, queue) => tx.pushJob(queue, "a", ""), true],
      [(tx, queue) => tx.replaceJob(queue, "a", ""), true],
      [(tx, queue) => tx.cancelJob(queue, "a"), true],
      [(tx, key) => tx.get(key), undefined],
    ];
    for (const [call, result] of calls) {
      const results = await c.transact((tx) => Promise.all(queues.map((queue) => call(tx, queue))));
      assert.deepEqual([results, requests()], [all(result), ["txn", "txn"]]);
    }
  });

  test("jobStates reads for later calls", async (t) => {
    const [c, requests] = await countRequests(t);
    const jobs = keysOf(t.name).map((queue) => [queue, "a"] as const);
    await client.transact((tx) => jobs.map((job) => tx.pushJob(...job, "")));
    await c.transact(async (tx) => {
      assert.deepEqual(new Set(await tx.jobStates(jobs)), new Set(["pending"]));
      for (const job of jobs) assert.equal(await tx.cancelJob(...job), true);
      assert.deepEqual(new Set(await tx.jobStates(jobs)), new Set(["none"]));
    });
    assert.deepEqual([requests(), await client.jobState(`${t.name}/7`, "a")], [["txn", "txn"], "none"]);
  });

  test("a cancel that is not awaited fails the transaction", async ({ name }) => {
    for (const isKnown of [false, true]) {
      const run = client.transact(async (tx) => {
        if (isKnown) await tx.jobStates([[name, "a"]]);
        if (tx.cancelJob(name, "a") as unknown) tx.put(name, "canceled");
        await tx.jobStates([[name, "a"]]);
        await tx.get(`${name}/other`);
      });
      await assert.rejects(run, /await every read/);
    }
    assert.equal(await client.get(name), undefined);
  });

  test("a returned cancel is a boolean", async ({ name }) => {
    await client.pushJob(name, "a", "");
    assert.equal(await client.transact(async (tx) => tx.cancelJob(name, "a")), true);
    assert.equal(await client.transact((tx) => tx.cancelJob(name, "a")), false);
    assert.equal(await client.transact((tx) => tx.cancelJob(name, "a").finally(() => {})), false);
  });
});
