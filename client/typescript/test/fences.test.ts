// Tests that every write in the scope of a lock is fenced by it, and nothing else.

import assert from "node:assert/strict";
import { AsyncResource } from "node:async_hooks";
import { EventEmitter, once } from "node:events";
import { createRequire } from "node:module";
import { describe, type TestContext, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { pathToFileURL } from "node:url";
import { Client, type KvdError, type Transaction, unfenced } from "kvd";
import { CLIENT_CALLS, call, LOCK, MESSAGE, TX_CALLS } from "./calls.js";
import { client, ENDPOINTS, fails, startMock, startProxy, text, until } from "./helpers.js";

const words = (list: string) => list.trim().split(/\s+/);

/** A new method has to join one of these lists. */
const WRITING = words(`
  put compareAndSwap setTtl delete deleteRange increment txn transact request
  push enqueue pushJob replaceJob putJob cancelJob cancelMessage cancelMessages pause resume purge
  retryDead dropDead retryDeadLetters dropDeadLetters`);
const NOT_WRITING = words(`
  get getMany list count names history watch watchRevisions
  grantLease renewLease revokeLease leaseState lock renew unlock hold fenced lockState locks leader observe
  getJob jobState depth queues messages work pop ack nack release renewMessage`);
const TX_WRITING = words("put delete increment push pushJob replaceJob putJob cancelJob ack");
const TX_NOT_WRITING = words("get getMany list getJob jobStates");

type Invoke = (c: Client) => Promise<unknown>;
type Case = [name: string, isWrite: boolean, invoke: Invoke];

/** It is not LOCK itself, which the client knows to be released after the case of unlock. */
const FENCE = { ...LOCK };
const PUT = { put: { key: "k", text: "" } };
const WRITING_ARGS: Record<string, unknown[]> = { txn: [[PUT]], request: ["PUT", "keys/k", {}, ""] };
const CASES: Case[] = [
  ...CLIENT_CALLS.map(([name, args]): Case => {
    return [name, WRITING.includes(name), (c) => call(c, name, WRITING_ARGS[name] ?? args, {})];
  }),
  ...TX_CALLS.map(([name, args]): Case => {
    return [`tx.${name}`, TX_WRITING.includes(name), (c) => c.transact((tx) => call(tx, name, args, {}))];
  }),
  ["a txn that reads", false, (c) => c.txn([{ get: { key: "k" } }], { otherwise: [{ range: { prefix: "k" } }] })],
  ["a txn that writes otherwise", true, (c) => c.txn([], { otherwise: [PUT] })],
  ["a raw read", false, (c) => c.request("GET", "keys/k")],
  ["a raw txn", true, (c) => c.request("POST", "txn", {}, JSON.stringify({ Then: [PUT] }))],
  ["a raw pop", false, (c) => c.request("POST", "queues/q/pop")],
  ["a push to the queue pop", true, (c) => c.push("pop", "")],
  ["a push to the queue q/pop", true, (c) => c.push("q/pop", "")],
];

const ENDED = { reason: "fenced", message: /not sent, because the scope of lock "l" has ended: .*unfenced\(/ };
const lost = (name: string) => ({ reason: "fenced", message: new RegExp(`lock "${name}" is lost: .*unfenced\\(`) });

/** Starts a node that lets each call get as far as its last request. `fences` takes those that it has got. */
async function startRecorder(t: TestContext, cluster = "a") {
  const node = await startMock(t, (req, res, { pathname }) => {
    if (pathname.endsWith("/tasks/batch/pop") && node.requests.length === 1) {
      res.end(JSON.stringify({ messages: [MESSAGE] }));
    } else if (pathname.endsWith("/pop")) {
      res.writeHead(400).end('{"error": {"reason": "invalid"}}');
    } else if (pathname === "/v1/watch") {
      res.end("event: end\ndata: {}\n\n");
    } else {
      const results = Array(2).fill({ get: { kv: null }, job_state: { state: "none" } });
      const lists = { kvs: [], entries: [], versions: [], queues: [], messages: [], queue: [], locks: [] };
      req.resume();
      res.end(JSON.stringify({ ...LOCK, ...lists, revision: 1, state: "none", succeeded: true, purged: 0, results }));
    }
  });
  node.cluster = cluster;
  const fences = () => node.requests.splice(0).map(({ searchParams }) => searchParams.getAll("fence").join());
  return { node, fences, c: new Client([node.url]) };
}

/** Returns a function that runs another in the caller's scope, as a timer that was started there would. */
const captureScope = () => AsyncResource.bind(<T>(fn: () => T): T => fn());

test("every public call is listed as writing or not", async () => {
  const methods = Object.getOwnPropertyNames(Client.prototype).filter((name) => name !== "constructor");
  assert.deepEqual([...WRITING, ...NOT_WRITING].sort(), methods.sort());
  const operations = await client.transact((tx) => Object.keys(tx));
  assert.deepEqual([...TX_WRITING, ...TX_NOT_WRITING].sort(), operations.sort());
});

test("exactly the writes are fenced, and are not sent after the scope has ended", async (t) => {
  t.mock.method(console, "error", () => {});
  const { c, fences } = await startRecorder(t);
  const inEndedScope = await c.fenced(FENCE, captureScope);
  const rejectedPop = (error: KvdError) => assert.equal(error.reason, "invalid");

  for (const [name, isWrite, invoke] of CASES) {
    await c.fenced(FENCE, () => invoke(c)).catch(rejectedPop);
    const sent = fences();
    // The read of tx.cancelJob precedes its commit.
    const reads = isWrite ? sent.slice(0, -1) : sent;
    assert.deepEqual(sent, [...reads.map(() => ""), ...(isWrite ? ["l=1"] : [])], name);
    if (isWrite) assert.equal(reads.length, name === "tx.cancelJob" ? 1 : 0, name);

    const late = inEndedScope(() => invoke(c));
    await (isWrite ? assert.rejects(late, ENDED, name) : late.catch(rejectedPop));
    assert.deepEqual(fences(), reads, name);

    await inEndedScope(() => unfenced(() => invoke(c))).catch(rejectedPop);
    assert.deepEqual(fences(), Array(sent.length).fill(""), name);
  }
});

describe("scopes", { concurrency: 4, timeout: 240_000 }, () => {
  test("nested scopes and explicit fences add up", async (t) => {
    const { c, fences } = await startRecorder(t);
    const explicit = { fences: [{ lock: "x", token: 9 }] };
    await c.hold("l", {}, async () => {
      fences();
      await c.fenced({ lock: "inner", token: 2 }, async () => {
        await c.put("k", "", explicit);
        await c.put("k", "", { fences: [LOCK] });
        await c.request("PUT", "keys/k?fence=x=9");
        await unfenced(() => c.put("k", "", explicit));
        await unfenced(() => c.fenced({ lock: "new", token: 3 }, () => c.put("k", "")));
      });
      await c.put("k", "");
      assert.deepEqual(fences(), ["x=9,l=1,inner=2", "l=1,inner=2", "x=9,l=1,inner=2", "x=9", "new=3", "l=1"]);
    });
    await c.put("k", "");
    assert.deepEqual(fences(), ["", ""]);
  });

  test("concurrent tasks keep their own fences", async (t) => {
    const { c, node } = await startRecorder(t);
    const write = async (key: string) => {
      for (let i = 0; i < 5; i++) await sleep(i).then(() => c.put(key, ""));
    };
    await Promise.all([write(""), ...["a", "b"].map((lock) => c.fenced({ lock, token: 1 }, () => write(`${lock}=1`)))]);
    assert.equal(node.requests.length, 15);
    for (const { searchParams } of node.requests)
      assert.equal(searchParams.getAll("fence").join(), searchParams.get("key"));
  });

  test("a fence applies to every client of its cluster, and to no other", async (t) => {
    const [own, sibling, foreign] = [await startRecorder(t), await startRecorder(t), await startRecorder(t, "b")];
    const unknown = await startRecorder(t, "");
    const path = createRequire(import.meta.url)
      .resolve("kvd")
      .replace(/cjs$/, "mjs");
    const otherBuild: typeof import("kvd") = await import(pathToFileURL(path).href);
    assert.notEqual(otherBuild.Client, Client);

    const inEndedScope = await own.c.fenced(FENCE, async () => {
      for (const { c } of [sibling, foreign, unknown]) await c.put("k", "");
      await new otherBuild.Client([sibling.node.url]).put("k", "");
      await otherBuild.unfenced(() => sibling.c.put("k", ""));
      return captureScope();
    });
    await assert.rejects(
      inEndedScope(() => new Client([sibling.node.url]).put("k", "")),
      ENDED,
    );
    await inEndedScope(() => new Client([foreign.node.url]).put("k", ""));
    assert.deepEqual([sibling.fences(), foreign.fences(), unknown.fences()], [["l=1", "l=1", ""], ["", ""], ["l=1"]]);
  });

  test("a fence follows its client to a cluster that has replaced its own", async (t) => {
    const serve = async () => {
      const node = await startMock(t, ({ headers }, res) => {
        if (headers["kvd-cluster"] === node.cluster) res.end("{}");
        else res.writeHead(421).end('{"error": {"reason": "other_cluster"}}');
      });
      return Object.assign(node, { cluster: "old" });
    };
    const nodes = [await serve(), await serve()];
    const c = new Client(nodes.map(({ url }) => url));
    await c.fenced(FENCE, async () => {
      for (const node of nodes) node.cluster = "new";
      await c.get("k");
      for (const { requests } of nodes) requests.length = 0;
      await c.put("k", "");
    });
    assert.deepEqual(
      nodes.flatMap(({ requests }) => requests.map(({ searchParams }) => searchParams.get("fence"))),
      ["l=1"],
    );
  });

  test("a commit has the fences of the scopes of its writes", async (t) => {
    const { c, fences } = await startRecorder(t);
    const within = (use: (tx: Transaction) => unknown) => c.transact((tx) => c.fenced(FENCE, () => use(tx)));
    await assert.rejects(
      within((tx) => tx.put("k", "")),
      ENDED,
    );
    assert.deepEqual(fences(), []);
    await within((tx) => tx.get("k"));
    assert.deepEqual(fences(), ["", ""]);

    await c.fenced(FENCE, () => c.transact((tx) => unfenced(() => tx.put("k", ""))));
    assert.deepEqual(fences(), ["l=1"]);
  });

  test("the retry of a write keeps its fences after the scope has ended", async (t) => {
    const scope = new EventEmitter();
    const node = await startMock(t, (_, res) => {
      if (node.requests.length > 1) return res.end('{"revision": 7}');
      scope.once("ended", () => res.destroy()).emit("sent");
    });
    const c = new Client([node.url]);
    const { write } = await c.fenced(FENCE, async () => {
      const write = c.put("k", "");
      await once(scope, "sent");
      return { write };
    });
    scope.emit("ended");
    assert.equal((await write).revision, 7);
    assert.deepEqual(
      node.requests.map(({ searchParams }) => searchParams.get("fence")),
      ["l=1", "l=1"],
    );
  });

  test("each write succeeds under its lock, and fails at the node under a lost one", async () => {
    // The separator of a fence may also be part of a name.
    const name = "every=write";
    const key = `${name}/key`;
    const deadLetter = async () => (await client.messages(name, "dead")).messages[0] ?? assert.fail("no dead letter");
    await client.put(key, "1");
    for (let i = 0; i < 4; i++) {
      await client.push(name, "dead");
      await client.nack(name, (await client.pop(name, 30)) ?? assert.fail("no message"), { maxAttempts: 1 });
    }
    const [first, second] = [await client.push(name, ""), await client.push(name, "")];

    const writes: Record<string, () => Promise<unknown>> = {
      put: () => client.put(key, "2"),
      compareAndSwap: () => client.compareAndSwap(`${key}/new`, "", 0),
      setTtl: () => client.setTtl(key, "1h"),
      increment: () => client.increment(key),
      txn: () => client.txn([{ put: { key, text: "txn" } }]),
      transact: () => client.transact((tx) => tx.put(key, "transact")),
      request: () => client.request("PUT", "keys", { key }, "request"),
      delete: () => client.delete(key),
      deleteRange: () => client.deleteRange(key),
      push: () => client.push(name, ""),
      enqueue: () => client.enqueue(name, ""),
      pushJob: () => client.pushJob(name, "job", "1"),
      replaceJob: () => client.replaceJob(name, "job", "2"),
      putJob: () => client.putJob(name, "job", "3"),
      cancelJob: () => client.cancelJob(name, "job"),
      cancelMessage: () => client.cancelMessage(name, first),
      cancelMessages: () => client.cancelMessages(name, [second]),
      retryDead: async () => client.retryDead(name, await deadLetter()),
      dropDead: async () => client.dropDead(name, await deadLetter()),
      retryDeadLetters: async () => client.retryDeadLetters(name, [await deadLetter()]),
      dropDeadLetters: () => client.dropDeadLetters(name, { all: true }),
      pause: () => client.pause(name),
      resume: () => client.resume(name),
      purge: () => client.purge(name),
    };
    assert.deepEqual(Object.keys(writes).sort(), [...WRITING].sort());

    const state = async () => {
      const { waiting, taken, delayed, dead, paused } = await client.depth(name);
      const depth = [waiting, taken, delayed, dead, paused];
      const keys = (await client.list(key)).kvs.map(({ key, mod_revision, ttl_ms }) => [key, mod_revision, ttl_ms]);
      return [depth, keys, (await client.getJob(name, "job"))?.text];
    };
    // The client does not know that this copy is no longer valid.
    const stale = await client.hold(name, {}, ({ lock }) => ({ ...lock }));
    await client.hold(name, { ttl: "1h" }, async () => {
      for (const [method, write] of Object.entries(writes)) {
        const before = await state();
        await assert.rejects(
          unfenced(() => client.fenced(stale, write)),
          { reason: "fenced" },
          method,
        );
        assert.deepEqual(await state(), before, method);
        await write();
        assert.notDeepEqual(await state(), before, method);
      }
    });
  });

  test("a holder that has stalled sends no write", async (t) => {
    const proxy = await startProxy(t);
    const now = performance.now.bind(performance);
    const result = proxy.only.hold("stalled", { ttl: "1h" }, async (held) => {
      // Only this synchronous check sees the clock jump, and a loss is final.
      const clock = t.mock.method(performance, "now", () => now() + 3_600_000);
      assert.ok(held.lost);
      clock.mock.restore();
      await proxy.only.put("stalled", "late");
    });
    await assert.rejects(result, lost("stalled"));
    assert.deepEqual(
      proxy.requests.filter(({ pathname }) => pathname === "/v1/keys"),
      [],
    );
  });

  test("a write does not undo that of a successor, even before the next renewal", async ({ name }) => {
    const result = client.hold(name, { ttl: "1h" }, async ({ lock }) => {
      await unfenced(async () => {
        await client.unlock({ ...lock });
        await client.hold(name, {}, () => client.put(name, "successor"));
      });
      await new Client(ENDPOINTS).put(name, "former holder");
    });
    await fails(result, "fenced");
    assert.equal(await text(name), "successor");
  });

  test("the listeners of a holder's signal are in its scope", async () => {
    let write: Promise<unknown> | undefined;
    const result = client.hold("listener", { ttl: 6 }, async ({ lock, signal }) => {
      signal.addEventListener("abort", () => {
        write = assert.rejects(client.put("listener", "late"), lost("listener"));
      });
      await client.unlock({ ...lock });
      await until(() => signal.aborted);
    });
    await fails(result, "lock_lost");
    await write;
  });

  test("the scope of lock() ends its writes once a renewal or the release has shown the loss", async () => {
    const { lease } = await client.grantLease("1h", { lock: "own" });
    const evicted = await client.lock("own", { lease });
    await client.fenced(evicted, async () => {
      await client.renew(evicted);
      await client.put("own", "held");
      await client.unlock({ ...evicted });
      await client.renewLease(lease);
      await fails(client.renew(evicted), "not_held");
      await assert.rejects(client.put("own", "evicted"), lost("own"));
    });

    const released = await client.lock("own");
    await client.unlock(released);
    await assert.rejects(
      client.fenced(released, () => client.put("own", "released")),
      lost("own"),
    );
    assert.equal(await text("own"), "held");
  });

  test("conflicting transactions under a shared lock all commit", async ({ name }) => {
    const add = () => client.transact(async (tx) => tx.put(name, String(Number((await tx.get(name))?.text ?? 0) + 1)));
    const holder = () => client.hold(name, { shared: true }, () => Array.from({ length: 8 }, add));
    await Promise.all([holder(), holder()]);
    assert.equal(await text(name), "16");
  });

  test("a worker's handlers are fenced, and it ends without using up attempts once its lock is lost", async () => {
    const name = "fenced worker";
    for (const job of ["first", "second", "third"]) await client.push(name, job);
    const result = client.hold(name, { ttl: "1h" }, ({ lock }) => {
      const handler = async (job: { text?: string }) => {
        if (job.text === "second") await client.unlock(lock);
        await client.put(name, job.text ?? "");
      };
      return client.work(name, handler, { maxAttempts: 1 });
    });
    await assert.rejects(result, lost(name));
    const { waiting, taken, dead } = await client.depth(name);
    assert.deepEqual([await text(name), waiting, taken, dead], ["first", 2, 0, 0]);
  });
});
