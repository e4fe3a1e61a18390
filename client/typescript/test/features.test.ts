// Tests the installed client and the recipes against the nodes in ENDPOINTS. The tests mostly wait, so they overlap.

import assert from "node:assert/strict";
import { getEventListeners } from "node:events";
import { describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { bytes, Client, type Job, type Message } from "kvd";
import { watchConfig } from "../recipes/config.js";
import { campaign } from "../recipes/leader.js";
import { countRequest } from "../recipes/ratelimit.js";
import { createSession, loadSession, saveSession } from "../recipes/sessions.js";
import { transfer } from "../recipes/transfer.js";
import { runJobs } from "../recipes/worker.js";
import { aborts, client, fails, startProxy, text, until } from "./helpers.js";

const BINARY = Buffer.from([0, 0xff, 0x80]);
const ttlMs = async (key: string) => (await client.get(key))?.ttl_ms;
const tickets = async (lock: string) => (await client.lockState(lock)).queue;
const pop = async (queue: string) => (await client.pop(queue, { wait: 60, visibility: "1h" })) as Message;

describe("features", { concurrency: 6, timeout: 240_000 }, () => {
  test("a job outlasts its visibility, and a stop lets it finish", async ({ name }) => {
    const stop = new AbortController();
    const errors: unknown[] = [];
    const done: unknown[] = [];
    const perform = async () => {
      stop.abort();
      assert.equal(await client.pop(name, 20), undefined);
    };
    await client.push(name, "long");
    const options = {
      visibility: 16,
      grace: "5m",
      signal: stop.signal,
      onError: (error: unknown) => errors.push(error),
    };
    await runJobs(client, name, { perform, done: (job) => done.push(job.attempts) }, options);
    assert.deepEqual([errors, done, await text("app/done/long"), await client.purge(name)], [[], [1], "1", 0]);
  });

  test("waits leave a hung node, and keep their place", async (t) => {
    const { name } = t;
    const proxy = await startProxy(t);
    const holder = await client.lock(name, "1h");
    const { revision } = await client.put(name, "old");
    const watch = proxy.first().watch({ key: name }, revision - 1);
    const leaders = proxy.first().observe(name);
    await watch.next();
    assert.equal((await leaders.next()).value.token, holder.token);

    const next = await startProxy(t);
    const waiter = new Client([proxy.url, next.url], { randomize: false });
    const lock = waiter.lock(name, { ttl: "1h", wait: 290 });
    const others = Promise.all([proxy.first().pop(name, Infinity), watch.next(), leaders.next()]);
    await until(async () => (await tickets(name)).length === 2);
    const place = (await tickets(name))[1]?.token;

    proxy.hangs = true;
    await client.push(name, "job");
    await client.put(name, "new");
    await until(() => next.requests.length > 1);
    await client.unlock(holder);
    assert.equal((await lock).token, place);
    assert.ok(Number.parseInt(next.requests[0]?.searchParams.get("wait") ?? "", 10) < 290_000);
    const [message, change, leader] = await others;
    assert.deepEqual(
      [message?.text, message?.attempts, change.value.text, leader.value.token],
      ["job", 1, "new", place],
    );
    await Promise.all([watch.return(undefined), leaders.return(undefined)]);
  });

  test("a wait that has lost its place queues again", async (t) => {
    const proxy = await startProxy(t);
    proxy.errors.push("not_held", "lease_not_found", "request_expired");
    await proxy.only.lock(t.name, { ttl: "1h", wait: "1d" });
    await fails(proxy.only.lock(t.name, { wait: "100ms", timeout: 60 }), "locked");
  });

  test("a wait leaves an unready node only for a ready one", async (t) => {
    const [first, second] = [await startProxy(t), await startProxy(t)];
    const count = ({ requests }: typeof first, end: string) => requests.filter((r) => r.pathname.endsWith(end)).length;
    first.hangs = true;
    first.readiness = 503;
    second.readiness = 503;
    const message = new Client([first.url, second.url], { randomize: false }).pop(t.name, 290);
    await until(() => count(first, "/readyz") >= 2);
    assert.deepEqual([count(first, "/pop"), count(second, "/pop")], [1, 0]);

    second.readiness = 200;
    await client.push(t.name, "job");
    assert.equal((await message)?.text, "job");
  });

  test("an error names the HTTP port until a node has responded", async (t) => {
    const wrong = new Client([process.env.GRPC_ENDPOINT ?? ""], { timeout: 10 });
    await assert.rejects(wrong.get(t.name), { name: "KvdError", message: /HTTP port/ });
    const proxy = await startProxy(t);
    await proxy.only.get(t.name);
    proxy.hangs = true;
    await assert.rejects(proxy.only.get(t.name, { timeout: 0.2 }), /timed out$/);
  });

  test("deadlines and signals end every kind of call", async (t) => {
    const { name } = t;
    const proxy = await startProxy(t);
    const hung = new Client([proxy.url], { timeout: Infinity });
    proxy.hangs = true;
    await fails(hung.get(name, { timeout: "200ms" }), "unavailable");
    await fails(
      hung.transact((tx) => tx.get(name), { timeout: 0.2 }),
      "unavailable",
    );
    await fails(hung.put(name, "", { timeout: 0 }), "unavailable");
    await assert.rejects(hung.pop(name, { wait: 0.2, timeout: 0.2 }), /outcome_unknown|unavailable/);
    await assert.rejects(hung.get(name, { signal: AbortSignal.timeout(100) }), { name: "TimeoutError" });
    await aborts(hung.put(name, "", { signal: AbortSignal.abort() }));
    assert.equal(await client.get(name), undefined);

    for (const c of [client, hung]) {
      assert.ok((await c.watch(name, { timeout: 0.2 }).next()).done);
      assert.ok((await c.watch(name, { signal: AbortSignal.timeout(1500) }).next()).done);
      const watch = c.watch(name);
      const pending = watch.next();
      await watch.return(undefined);
      assert.ok((await pending).done);
    }

    const { signal } = new AbortController();
    await client.hold(name, { signal }, () => client.get(name, { signal }));
    await until(() => getEventListeners(signal, "abort").length === 0);
  });

  test("clients spread over their endpoints", async (t) => {
    const proxies = [await startProxy(t), await startProxy(t)];
    for (let i = 0; i < 40; i++) await new Client(proxies.map(({ url }) => url)).get(t.name);
    assert.ok(proxies.every(({ requests }) => requests.length > 0));
  });

  test("bad arguments are rejected before anything is sent", async (t) => {
    const { only: c, requests } = await startProxy(t);
    const bad = (value: unknown) => value as never;
    const calls = [
      ...["soon", "", "1s ", "-1s", "1m30", -1, Number.NaN, null, true].map((wait) => () => c.pop("q", bad(wait))),
      ...[undefined, null, 1, {}].map((value) => () => c.put("k", bad(value))),
      ...[{ keep_ttl: true }, { keepTtl: "no" }, { ttl: Infinity }, { signal: {} }, { fences: [{}] }, new Date()].map(
        (options) => () => c.put("k", "", bad(options)),
      ),
      () => c.get(bad(undefined)),
      () => c.setTtl("k", bad(undefined)),
      () => c.compareAndSwap("k", "", bad(undefined)),
      () => c.increment("k", 0.5),
      () => c.deleteRange(""),
      () => c.deleteRange({ start: "a", end: undefined }),
      () => c.txn([{ put: { key: "k", text: "", ttl: "soon" } }]),
      () => c.transact((tx) => tx.put("k", bad(1))),
      () => c.hold("l", {}, bad(undefined)),
      () => c.work("q", () => {}, { maxAttempts: -1 }),
      () => c.ack("q", bad("id")),
      () => c.watch("k", Number.NaN).next(),
      () => c.request("POST", "queues/q/pop", { wait: "soon" }),
    ];
    for (const call of calls) await assert.rejects(call(), TypeError, String(call));
    assert.deepEqual(requests, []);

    assert.equal(await c.request("POST", "queues/absent/pop", { wait: "1s" }), undefined);
    await c.request("PUT", "keys?key=mode", { ttl: "1h" }, "café");
    assert.deepEqual([await text("mode"), await ttlMs("mode")], ["café", 3_600_000]);
  });

  test("durations mean what they mean to kvd", async (t) => {
    let seed = (Number(process.env.SEED ?? 1) % 2_147_483_646) + 1;
    t.diagnostic(`SEED=${seed - 1}`);
    const random = (limit: number) => {
      seed = (seed * 48_271) % 2_147_483_647;
      return seed % limit;
    };
    for (let i = 0; i < 20; i++) {
      const parts = ["h", ".5m", ".25s", "ms", "000us"].filter(() => random(2)).map((unit) => random(100) + unit);
      const ttl = `${1 + random(9)}d${parts.join("")}`;
      await client.request("PUT", `keys?key=duration&ttl=${ttl}`); // a query is passed on unconverted
      assert.equal((await client.put("duration", "", { ttl, prev: true })).prev?.ttl_ms, await ttlMs("duration"), ttl);
    }
  });

  test("key options", async ({ name }) => {
    const [a, b] = [`${name}/a`, `${name}/b/c`];
    await client.put(a, BINARY, "1h");
    const { revision } = await client.put(b, "b");
    const { prev } = await client.put(a, "new", { keepTtl: true, prev: true });
    assert.deepEqual([bytes(prev ?? {}), await ttlMs(a)], [BINARY, 3_600_000]);
    await client.setTtl(a, null);
    assert.deepEqual([await ttlMs(a), await client.setTtl(name, 60)], [undefined, undefined]);
    assert.equal((await client.get(a, { revision }))?.version, 1);
    assert.equal((await client.history(a, { limit: 2 })).versions.length, 2);

    const options = { revision, limit: 1, reverse: true, keysOnly: true };
    const first = await client.list(name, options);
    const second = await client.list(name, { ...options, token: first.next_token });
    assert.deepEqual([first.kvs[0]?.key, first.kvs[0]?.text, second.kvs[0]?.version], [b, undefined, 1]);
    assert.equal(await client.count({ start: a, end: b }), 1);
    assert.deepEqual(
      (await client.names(`${name}/`)).entries.map(({ folder }) => folder),
      [false, true],
    );
    assert.equal((await client.names(name, { contains: "/c" })).entries[0]?.key, b);
    await assert.rejects(client.delete(b, { ifRevision: 1 }), { reason: "condition_failed", revision });

    const watch = client.watch({ key: b }, { initial: true, prev: true });
    assert.ok((await watch.next()).value.initial);
    await client.setTtl(b, 1);
    assert.equal((await watch.next()).value.prev.text, "b");
    assert.ok((await watch.next()).value.expired);
    await watch.return(undefined);

    await client.txn([], {
      compares: [{ key: a, value: BINARY }],
      otherwise: [{ put: { key: b, value: BINARY, ttl: 600 } }],
    });
    assert.deepEqual([bytes((await client.get(b)) ?? {}), await ttlMs(b)], [BINARY, 600_000]);
    assert.equal((await client.deleteRange(name)).deleted, 2);
  });

  test("leases, shared locks and fences", async ({ name }) => {
    const { lease } = await client.grantLease("1h", { lock: name });
    const lock = await client.lock(name, { lease, shared: true, owner: "first" });
    await client.lock(name, { ttl: "1h", shared: true });
    await client.put(name, "", { lease });
    assert.equal((await client.renewLease(lease)).ttl_s, 3600);
    assert.deepEqual((await client.leaseState(lease)).locks, [name]);
    assert.equal((await client.leader(name))?.owner, "first");
    assert.ok((await client.locks()).some((state) => state.lock === name));

    await client.revokeLease(lease);
    await until(async () => !(await client.get(name)) && (await tickets(name)).length === 1);
    assert.ok((await client.leader(name))?.owner.endsWith(`:${process.pid}`));
    const fences = [lock];
    await fails(client.put(name, "", { fences }), "fenced");
    await fails(client.increment(name, 1, { fences }), "fenced");
    await fails(
      client.transact((tx) => tx.delete(name), { fences }),
      "fenced",
    );
  });

  test("queue operations", async ({ name }) => {
    const delayed = await client.enqueue(name, "later", { delay: "1h" });
    await client.push(name, "low");
    const urgent = await client.enqueue(name, BINARY, { priority: 9 });
    assert.equal((await client.messages(name, "delayed")).messages[0]?.push_id, delayed);
    assert.ok((await client.queues()).queues.some(({ queue }) => queue === name));
    await client.cancelMessage(name, delayed);
    const listed = (await client.queues()).queues.find(({ queue }) => queue === name);
    assert.deepEqual([(await client.depth(name)).delayed satisfies number, listed?.delayed], [0, 0]);

    await client.release(name, await pop(name));
    const message = await pop(name);
    const body: Uint8Array<ArrayBuffer> = bytes(message); // as fetch requires
    assert.deepEqual([body, message.push_id, message.attempts], [BINARY, urgent, 1]);
    await client.renewMessage(name, message);
    await fails(client.cancelMessage(name, urgent), "in_flight");

    const dead = async () => (await client.messages(name, "dead")).messages[0]?.id ?? "";
    await client.nack(name, message, { maxAttempts: 1 });
    await client.retryDead(name, await dead());
    await client.nack(name, await pop(name), { maxAttempts: 1 });
    await client.dropDead(name, await dead());
    assert.equal(await client.purge(name), 1);
  });

  test("a job that a stop interrupts keeps its attempt", async ({ name }) => {
    const stop = new AbortController();
    const handler = () => {
      stop.abort();
      stop.signal.throwIfAborted();
    };
    await client.push(name, "job");
    await client.work(name, handler, { maxAttempts: 1, signal: stop.signal });
    assert.equal((await pop(name)).attempts, 1);
  });

  test("a lost job is told, and cannot commit", async ({ name }) => {
    const stop = new AbortController();
    let reported: unknown;
    const handler = async (job: Job) => {
      await client.purge(name);
      await until(() => job.signal.aborted);
      const { id, attempts, value_base64 } = job; // a plain message, which only kvd can reject
      await client.transact((tx) => [tx.put(name, ""), tx.ack(name, { id, attempts, value_base64 })]);
    };
    const onError = (error: unknown) => {
      reported = error;
      stop.abort();
    };
    await client.push(name, "job");
    await client.work(name, handler, { visibility: 6, signal: stop.signal, onError });
    await fails(Promise.reject(reported), "not_taken");
    assert.equal(await client.get(name), undefined);
  });

  test("a job that stops after a loss is not acknowledged", async (t) => {
    const proxy = await startProxy(t);
    const stop = new AbortController();
    const handler = async (job: Job) => {
      proxy.errors.push(...Array(100).fill("internal")); // for the renewals
      await until(() => job.lost);
      await Promise.allSettled([client.ack(t.name, job), client.transact((tx) => tx.ack(t.name, job))]);
      stop.abort();
    };
    await client.push(t.name, "job");
    await proxy.only.work(t.name, handler, { visibility: 9, signal: stop.signal, onError() {} });
    assert.equal(await client.purge(t.name), 1);
  });

  test("a job whose release fails is not acknowledged", async ({ name }) => {
    const stop = new AbortController();
    const handler = async (job: Job) => {
      stop.abort();
      await aborts(client.release(name, job, { signal: stop.signal }));
    };
    await client.push(name, "job");
    await client.work(name, handler, { signal: stop.signal });
    assert.equal(await client.purge(name), 1);
  });

  test("a worker outlasts an outage, but not a permanent error", async (t) => {
    const proxy = await startProxy(t);
    proxy.errors.push("denied");
    await fails(
      proxy.only.work(t.name, () => {}),
      "denied",
    );

    const down = await startProxy(t);
    down.close();
    const stop = new AbortController();
    const errors: unknown[] = [];
    const worker = down.only.work(t.name, () => {}, { signal: stop.signal, onError: (error) => errors.push(error) });
    await until(() => errors.length > 0);
    assert.equal(await Promise.race([worker, sleep(2500, "running")]), "running");
    stop.abort();
    await worker;
    assert.equal(errors.length, 1);
  });

  test("a transaction sees its writes, and repeats after stale reads", async ({ name }) => {
    await client.put(`${name}/b`, "b");
    let runs = 0;
    const seen = await client.transact(async (tx) => {
      runs++;
      if (!(await tx.get(name))) {
        await client.put(name, "");
        throw new Error("caused by a stale read");
      }
      tx.put(`${name}/a`, "first", { ttl: 600 });
      tx.put(`${name}/a`, "a", { keepTtl: true });
      tx.delete(`${name}/b`);
      tx.push(name, BINARY, { delay: 600 });
      const kvs = await tx.list(`${name}/`);
      if (runs === 2) await client.put(`${name}/c`, "c");
      return kvs.map((kv) => kv.text);
    });
    assert.deepEqual([seen, runs, await ttlMs(`${name}/a`), await client.purge(name)], [["a", "c"], 3, 600_000, 1]);

    const leaked = await client.transact((tx) => tx);
    assert.throws(() => leaked.delete(name), /has ended/);
  });

  test("a slow transaction gets its turn on a hot key", async ({ name }) => {
    let isDone = false;
    let increments = 0;
    const rivals = Array.from({ length: 3 }, async () => {
      for (; !isDone; increments++) await client.increment(name);
    });
    try {
      for (let i = 0; i < 3; i++) {
        await client.transact(async (tx) => {
          const old = Number((await tx.get(name))?.text ?? 0);
          await sleep(200);
          tx.put(name, String(old + 1));
        });
      }
    } finally {
      isDone = true;
      await Promise.all(rivals);
    }
    assert.equal(await text(name), String(increments + 3));
  });

  test("recipe: transfer", async ({ name }) => {
    await client.put(name, "4");
    await transfer(client, name, name, 1);
    await Promise.all(Array.from({ length: 4 }, () => transfer(client, name, `${name}/to`, 1)));
    await assert.rejects(transfer(client, name, `${name}/to`, 1), RangeError);
    assert.deepEqual([await text(name), await text(`${name}/to`)], ["0", "4"]);
  });

  test("recipe: sessions", async ({ name }) => {
    assert.equal(await saveSession(client, name, "late"), false);
    assert.equal(await loadSession(client, name, 600), undefined);
    await createSession(client, name, "a", 600);
    assert.deepEqual([await loadSession(client, name, 600), (await client.get(name))?.version], ["a", 1]);
    await loadSession(client, name, 1300);
    assert.ok(await saveSession(client, name, "b"));
    assert.deepEqual([await text(name), await ttlMs(name)], ["b", 1_300_000]);
  });

  test("recipe: rate limiter", async ({ name }) => {
    await client.increment(name, 1n, { ttl: 600 });
    assert.deepEqual([await countRequest(client, name, "1h"), await ttlMs(name)], [2, 600_000]);
    await client.put(name, "0");
    assert.deepEqual([await countRequest(client, name, "1h"), await ttlMs(name)], [1, 3_600_000]);
  });

  test("recipe: leader", async ({ name }) => {
    const stop = new AbortController();
    const leaders = client.observe(name);
    assert.deepEqual(await leaders.next(), { done: false, value: undefined });
    const lead = ({ signal }: { signal: AbortSignal }) => sleep(600_000, undefined, { signal });
    const candidate = campaign(client, name, { owner: "café", signal: stop.signal, lead });
    assert.equal((await leaders.next()).value.owner, "café");
    stop.abort();
    await candidate;
    assert.deepEqual(await leaders.next(), { done: false, value: undefined });
    await leaders.return(undefined);
  });

  test("recipe: configuration", async (t) => {
    const proxy = await startProxy(t);
    const stop = new AbortController();
    const configs = watchConfig(proxy.only, t.name, stop.signal);
    assert.equal((await configs.next()).value.size, 0);
    await client.put(t.name, "1");
    proxy.errors.push("compacted");
    assert.equal((await configs.next()).value.get(t.name), "1");
    await client.delete(t.name);
    assert.equal((await configs.next()).value.size, 0);
    stop.abort();
    assert.ok((await configs.next()).done);
  });
});
