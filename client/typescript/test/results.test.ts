// Tests that a result is the truth or an error, and that no function counts as done before its end.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import {
  Client,
  GiveUp,
  type JobState,
  type LockState,
  type MessageState,
  Snooze,
  type Transaction,
  type WatchOptions,
} from "kvd";
import { client, fails, startMock, startProxy, text, until } from "./helpers.js";

const BINARY = Buffer.of(0xff, 0, 0x68);
const pop = async (queue: string) => (await client.pop(queue, 30)) ?? assert.fail(`${queue} is empty`);

function* generator() {}
async function* asyncGenerator() {}
const failLater = () => sleep(200).then(() => assert.fail("late failure"));

/** Functions whose work fails or never runs. */
const UNFINISHED: [() => unknown, RegExp][] = [
  [() => generator(), /returned a generator/],
  [async () => asyncGenerator(), /returned a generator/],
  [() => [sleep(1), failLater()], /late failure/],
  [async () => [sleep(1).then(generator)], /returned a generator/],
  [() => ({ then: (_: unknown, reject: () => void) => failLater().catch(reject) }), /late failure/],
  [() => [{ then: (_: unknown, reject: () => void) => failLater().catch(reject) }], /late failure/],
  [() => [[sleep(1)], [failLater()]], /late failure/],
];

describe("results before the commit", { concurrency: 4, timeout: 240_000 }, () => {
  test("an awaited push charges once", async ({ name }) => {
    const click = () =>
      client.transact(async (tx) => {
        if (await tx.pushJob(name, "video", "")) tx.increment(name);
      });
    await Promise.all([click(), click(), click(), click()]);
    await click();
    assert.deepEqual([await text(name), (await client.depth(name)).waiting], ["1", 1]);
  });

  test("an awaited push has the result of its commit, in every state", async ({ name }) => {
    for (const method of ["pushJob", "replaceJob"] as const) {
      for (const state of ["none", "pending", "taken"] satisfies JobState[]) {
        const queue = `${name}/${method}/${state}`;
        if (state !== "none") await client.pushJob(queue, "a", "");
        if (state === "taken") await pop(queue);

        const { early, pushes } = await client.transact(async (tx) => {
          const pushes = [tx[method](queue, "a", ""), tx[method](queue, "a", "")];
          await tx.cancelJob(queue, "a");
          return { early: await Promise.all(pushes), pushes };
        });
        const want = method === "pushJob" ? [state === "none", false] : [state !== "taken", state !== "taken"];
        assert.deepEqual(
          [early, pushes.map(({ value }) => value), await Promise.all(pushes)],
          [want, want, want],
          queue,
        );
      }
    }
  });

  test("a push that is not awaited reads nothing", async (t) => {
    const proxy = await startProxy(t);
    const pushed = await proxy.only.transact((tx) => tx.pushJob(t.name, "a", ""));
    assert.equal(pushed.value, true);
    assert.deepEqual(
      proxy.requests.filter(({ pathname }) => pathname.includes("queues")),
      [],
    );
  });

  test("an async function returns a sum, or an awaited push", async ({ name }) => {
    assert.equal((await client.transact(async (tx) => tx.increment(name, 7))).value, 7);
    assert.equal(await client.transact(async (tx) => await tx.pushJob(name, "a", "")), true);
    await assert.rejects(
      client.transact(async (tx) => tx.pushJob(name, "b", "")),
      /return await/,
    );
    assert.equal(await client.jobState(name, "b"), "none");
  });

  test("every other early use fails the transaction", async ({ name }) => {
    const uses: ((result: number) => unknown)[] = [
      String,
      Number,
      JSON.stringify,
      (r) => r + 1,
      (r) => r < 1,
      (r) => `${r}`,
    ];
    const writes = (tx: Transaction) => [tx.increment(name), tx.pushJob(name, "a", ""), tx.replaceJob(name, "a", "")];
    for (const use of uses) {
      for (const index of [0, 1, 2]) {
        await assert.rejects(
          client.transact((tx) => use(writes(tx)[index] as never)),
          /has not committed/,
        );
      }
    }
    for (const returnsSum of [false, true]) {
      const countDown = client.transact(async (tx) => {
        const left: unknown = await tx.increment(name, -1);
        if (left === 0) tx.push(name, "");
        return returnsSum && left;
      });
      await assert.rejects(countDown, /was awaited/);
    }
    assert.deepEqual([await text(name), (await client.depth(name)).waiting], [undefined, 0]);
  });

  test("every rejected call fails its transaction", async ({ name }) => {
    const mistakes: Record<keyof Transaction, unknown[]> = {
      get: [""],
      getMany: ["k"],
      list: [null],
      put: ["k", "", { ttl: "soon" }],
      delete: [null],
      increment: ["k", 0.5],
      push: ["q", 7],
      pushJob: ["q", "", ""],
      replaceJob: ["q", "n", "", { typo: 1 }],
      putJob: ["q", "", ""],
      jobStates: [["q", "n"]],
      cancelJob: ["q", ""],
      getJob: ["q", ""],
      ack: ["q", {}],
    };
    for (const [method, args] of Object.entries(mistakes)) {
      let caught: unknown;
      const commit = client.transact(async (tx) => {
        tx.put(name, "");
        try {
          await Reflect.get(tx, method)(...args);
        } catch (error) {
          caught = error;
        }
      });
      await assert.rejects(commit, (error) => error === caught, method);
    }
    assert.equal(await text(name), undefined);
  });

  test("a range that ends before its start is empty", async () => {
    for (const end of ["a", "b"]) assert.deepEqual(await client.transact((tx) => tx.list({ start: "b", end })), []);
  });
});

describe("functions", { concurrency: 4, timeout: 240_000 }, () => {
  test("a generator is rejected before it takes anything", async (t) => {
    const { only: c, requests } = await startProxy(t);
    for (const fn of [generator, asyncGenerator]) {
      for (const call of [c.work("q", fn), c.transact<unknown>(fn), c.hold<unknown>("l", {}, fn)]) {
        await assert.rejects(call, /no generator/);
      }
    }
    assert.deepEqual(requests, []);
  });

  test("an unfinished job is kept", async ({ name }) => {
    for (const index of UNFINISHED.keys()) await client.push(name, String(index));
    const stop = new AbortController();
    const options = { maxAttempts: 1, signal: stop.signal, onError() {} };
    const worker = client.work(name, (job) => UNFINISHED[Number(job.text)]?.[0](), options);
    await until(() => client.depth(name).then(({ waiting, taken }) => waiting + taken === 0));
    stop.abort();
    await worker;

    const { messages } = await client.messages(name, "dead");
    for (const [index, [, error]] of UNFINISHED.entries()) {
      assert.match(messages.find(({ text }) => text === String(index))?.reason ?? "acknowledged", error);
    }
  });

  test("a handler that returns an outcome or an error has thrown it", async ({ name }) => {
    const results: Record<string, () => unknown> = {
      snooze: () => new Snooze("1h"),
      "async snooze": async () => new Snooze("1h"),
      "snooze in an array": () => [Promise.resolve(new Snooze("1h"))],
      "snooze in a transaction": () => client.transact((tx) => [tx.put(name, ""), new Snooze("1h")]),
      "give up": () => new GiveUp("gone"),
      error: () => new RangeError("failed"),
    };
    for (const kind of Object.keys(results)) await client.push(name, kind);
    const stop = new AbortController();
    const options = { backoff: "1h", signal: stop.signal, onError() {} };
    const worker = client.work(name, (job) => results[job.text ?? ""]?.(), options);
    await until(() => client.depth(name).then(({ waiting, taken }) => waiting + taken === 0));
    stop.abort();
    await worker;

    const reasons = async (state: MessageState) =>
      (await client.messages(name, state)).messages.map(({ reason }) => reason ?? "").sort();
    assert.deepEqual(await reasons("delayed"), ["", "", "", "", "RangeError: failed"]);
    assert.deepEqual(await reasons("dead"), ["GiveUp: gone"]);
    assert.equal(await text(name), undefined);
  });

  test("unfinished work fails a transaction and a hold", async ({ name }) => {
    for (const [fn, error] of UNFINISHED) {
      const commit = client.transact((tx) => {
        tx.put(name, "");
        return fn();
      });
      await assert.rejects(commit, error);
      await assert.rejects(client.hold(name, {}, fn), error);
    }
    assert.equal(await text(name), undefined);
  });

  test("a transaction and a hold wait for an array of promises", async ({ name }) => {
    await client.transact((tx) => [sleep(200).then(() => tx.put(name, "late"))]);
    assert.equal(await text(name), "late");
    const [leader] = await client.hold(name, { owner: "me" }, () => [sleep(200).then(() => client.leader(name))]);
    assert.equal((await leader)?.owner, "me");
  });
});

describe("results", { concurrency: 4, timeout: 240_000 }, () => {
  test("every value is bytes", async ({ name: key }) => {
    const { revision } = await client.put(key, BINARY);
    const kv = (await client.get(key)) ?? assert.fail("no key");
    const { prev } = await client.put(key, kv.value, { prev: true });
    const watch = client.watch({ key }, { after: revision, prev: true });
    const change = (await watch.next()).value;
    await watch.return(undefined);
    const { results } = await client.txn([{ get: { key } }, { range: { prefix: key } }]);
    const inTransaction = await client.transact(async (tx) => {
      const stored = await tx.get(key);
      tx.put(key, kv.value);
      return [stored, await tx.get(key), ...(await tx.list(key))];
    });
    await client.push(key, kv.value);

    const records = [
      ...[kv, prev, change, change.prev, results[0]?.get?.kv, results[1]?.range?.kvs?.[0], ...inTransaction],
      ...(await client.list(key)).kvs,
      ...(await client.history(key)).versions,
      ...(await client.messages(key, "waiting")).messages,
      await pop(key),
      (await client.delete(key, { prev: true })).prev,
    ];
    for (const record of records) assert.deepEqual([record.value, record.value_base64], [BINARY, "/wBo"]);
    assert.deepEqual((await client.hold(key, {}, () => client.leader(key)))?.value, Buffer.of());
  });

  test("a watch starts at its call, and later requests wait for that", async (t) => {
    const sent: string[] = [];
    let starts = 0;
    const node = await startMock(t, async (req, res, url) => {
      if (url.pathname === "/v1/keys" && req.method === "GET" && ++starts < 3) return res.writeHead(503).end();
      sent.push(`${req.method} ${url.pathname} ${url.searchParams.get("revision")}`);
      res.end(url.pathname === "/v1/watch" ? "id: 8\nevent: put\ndata: {}\n\n" : '{"revision": 7}');
    });
    const c = new Client([node.url], { onOutage() {} });
    const watch = c.watch("k");
    await c.put("k", "");
    await watch.next();
    await watch.return(undefined);
    assert.deepEqual(sent, ["GET /v1/keys null", "PUT /v1/keys null", "GET /v1/watch 8"]);
  });

  test("a watch misses no later write of its client", async ({ name }) => {
    for (let i = 0; i < 10; i++) {
      const watch = client.watchRevisions(i % 2 ? name : { key: `${name}0` }, { timeout: 30 });
      const { revision } = await client.txn([...Array(12).keys()].map((n) => ({ put: { key: name + n, text: "" } })));
      const { value } = await watch.next();
      assert.deepEqual([value.revision, value.changes.length], [revision, i % 2 ? 12 : 1]);
      await watch.return(undefined);
    }
  });

  test("since and until take each form of a point in time", async ({ name }) => {
    async function revisions(options: WatchOptions): Promise<number[]> {
      const seen: number[] = [];
      for await (const { revision } of client.watchRevisions({ key: name }, options)) seen.push(revision);
      return seen;
    }
    const first = (await client.put(name, "1")).revision;
    const second = (await client.put(name, "2")).revision;
    assert.deepEqual(await revisions({ since: first, until: first }), [first]);
    assert.deepEqual(await revisions({ after: first, until: "now" }), [second]);
    assert.deepEqual(await revisions({ since: "1m", until: new Date(Date.now() + 3000) }), [first, second]);
    assert.deepEqual(await revisions({ since: 60, until: new Date(Date.now() - 59_000).toISOString() }), []);
    assert.equal((await client.get(name, { asOf: first }))?.text, "1");
    await assert.rejects(revisions({ since: "1m", after: first }), { reason: "invalid" });
  });

  test("a watch that reconnects keeps its end", async (t) => {
    const queries: string[] = [];
    const node = await startMock(t, (_, res, { searchParams }) => {
      queries.push(["since", "revision", "until"].map((name) => searchParams.get(name)).join());
      const event = queries.length === 1 ? "id: 5\nevent: progress" : "event: end";
      res.writeHead(200, { "Watch-Until": "9" }).end(`${event}\ndata: {}\n\n`);
    });
    assert.equal((await new Client([node.url]).watch("k", { since: 1, until: "now" }).next()).done, true);
    assert.deepEqual(queries, ["1000ms,,now", ",6,9"]);
  });

  test("a watch fails if it ends before its initial keys or until", async (t) => {
    const put = 'event: put\ndata: {"key": "k"}\n\n';
    const node = await startMock(t, (_, res, { searchParams }) => {
      res.write(searchParams.get("prefix") === "whole" ? `${put}id: 5\n${put}` : put);
    });
    const c = new Client([node.url], { onOutage() {} });
    const timedOut = (owed: string) => ({ reason: "unavailable", message: new RegExp(`timed out before .*${owed}`) });
    for (const method of ["watch", "watchRevisions"] as const) {
      await assert.rejects(c[method]("part", { initial: true, timeout: 0.2 }).next(), timedOut("initial keys"));
      await assert.rejects(c[method]("part", { after: 1, until: "now", timeout: 0.2 }).next(), timedOut("until"));
      await assert.rejects(c[method]("part", { until: "now", timeout: 0.2 }).next(), timedOut("until"));
      const signal = AbortSignal.timeout(200);
      await assert.rejects(c[method]("part", { initial: true, signal }).next(), { name: "TimeoutError" });

      // The caller itself leaves the loop.
      const left = c[method]("part", { initial: true });
      const pending = left.next();
      await left.return(undefined);
      assert.ok((await pending).done);
    }

    // What counts is how many keys the caller has got, and not how many have arrived.
    for (const taken of [1, 2]) {
      const stop = new AbortController();
      const watch = c.watch("whole", { initial: true, signal: stop.signal });
      for (let i = 0; i < taken; i++) await watch.next();
      stop.abort();
      if (taken === 1) await assert.rejects(watch.next(), { name: "AbortError" });
      else assert.ok((await watch.next()).done);
    }
  });

  test("the state of a lock or lease is complete", async (t) => {
    const node = await startMock(t, (_, res, { pathname, searchParams }) => {
      const page = Number(searchParams.get("after") ?? searchParams.get("token"));
      const more = page < 2;
      const lock = { lock: "l", queue: [{ token: page + 1, held: more }], more };
      const next_token = more && pathname !== "/v1/leases/old" ? String(page + 1) : undefined;
      const lease = { keys: [`k${page}`], ...(page === 1 && { keys_base64: ["/w=="] }), more, next_token };
      if (pathname === "/v1/locks") res.end(JSON.stringify({ locks: [lock] }));
      else res.end(JSON.stringify(pathname === "/v1/locks/l" ? lock : lease));
    });
    const c = new Client([node.url]);
    const tokens = (state?: LockState) => state?.queue.map(({ token }) => token);
    assert.deepEqual(tokens(await c.lockState("l")), [1, 2, 3]);
    assert.deepEqual(tokens((await c.locks())[0]), [1, 2]);
    const lease = await c.leaseState("1");
    assert.deepEqual(lease.keys, ["k0", "k1", "k2"]);
    assert.deepEqual(Reflect.get(lease, "keys_base64"), ["azA=", "/w==", "azI="]);
    await fails(c.leaseState("old"), "truncated");
  });

  test("a result that a txn has left out does not pass for a missing key", async ({ name }) => {
    const keys = [...Array(10).keys()].map((n) => name + n);
    for (const key of keys) await client.put(key, Buffer.alloc(1 << 20));
    const { results } = await client.txn(keys.map((key) => ({ get: { key } })));
    const omitted = results.find(({ error }) => error) ?? assert.fail("the response has all results");
    assert.throws(() => omitted.get?.kv, { reason: "answer_lost" });
    assert.ok(results.find(({ error }) => !error)?.get?.kv);
    await client.deleteRange(name);
  });

  test("a watch that cannot start delays requests only until it ends", async (t) => {
    const node = await startMock(t, (req, res) => res.writeHead(req.method === "GET" ? 503 : 200).end("{}"));
    const c = new Client([node.url], { onOutage() {} });
    const stuck = c.watch("k");
    await assert.rejects(c.put("k", "", { timeout: 0.3 }), { reason: "unavailable", message: /earlier watch/ });
    await c.renewLease("1");
    await stuck.return(undefined);
    await c.put("k", "");

    const rejected = client.watch({ start: "b", end: "a" });
    await client.put(t.name, "");
    await fails(rejected.next(), "invalid");
  });

  test("a list without a limit reads every page", async (t) => {
    const node = await startMock(t, (_, res, { searchParams }) => {
      const page = Number(searchParams.get("token"));
      const items = page === 1 ? [] : [{}];
      const lists = { queues: items, versions: items, messages: items, entries: items, kvs: items };
      res.end(JSON.stringify({ ...lists, more: page < 2, next_token: page < 2 ? String(page + 1) : undefined }));
    });
    const c = new Client([node.url]);
    const pages: object[] = await Promise.all([
      c.queues(),
      c.history("k"),
      c.messages("q", "dead"),
      c.names(""),
      c.list(""),
    ]);
    const fields = ["queues", "versions", "messages", "entries", "kvs"];
    assert.deepEqual(
      fields.map((field, i) => Reflect.get(pages[i] ?? {}, field).length),
      [2, 2, 2, 2, 2],
    );
    assert.equal((await c.queues({ limit: 1 })).next_token, "1");
  });

  test("a list that cannot continue fails", async (t) => {
    const node = await startMock(t, (_, res) => res.end('{"queues": [{}], "versions": [{}], "more": true}'));
    const c = new Client([node.url]);
    await fails(c.queues(), "truncated");
    await fails(c.history("k"), "truncated");
    assert.equal((await c.history("k", { limit: 1 })).more, true);
  });

  test("a voided write is final", async (t) => {
    const node = await startMock(t, (_, res) => {
      if (node.requests.length % 2) res.destroy();
      else res.writeHead(409).end('{"error": {"reason": "attempt_void"}}');
    });
    const c = new Client([node.url], { onOutage() {} });
    const commit = c.transact((tx) => tx.put("k", ""));
    await fails(commit, "attempt_void");
    await fails(c.lock("l", { wait: 60 }), "attempt_void");
    assert.equal(node.requests.length, 4);
  });

  test("an unrecorded rejection of a retry is not final", async (t) => {
    for (const reason of ["over_quota", "lease_limit"]) {
      const node = await startMock(t, (_, res) => {
        if (node.requests.length === 2) res.destroy();
        else res.writeHead(507).end(JSON.stringify({ error: { reason } }));
      });
      const c = new Client([node.url]);
      await fails(c.put("k", ""), reason);
      await fails(c.put("k", ""), "outcome_unknown");
    }
  });
});
