// Tests that waits survive a proxy, and cost little. The tests mostly wait, so they all overlap.

import assert from "node:assert/strict";
import type { ServerResponse } from "node:http";
import { describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Client } from "kvd";
import { aborts, client, fails, startMock, startProgram, startProxy, until } from "./helpers.js";

/** Makes a program skip all but one second of each timer that ends a silence of 50 s. */
const SKIP_SILENCE = `
  const [start, now] = [setTimeout, performance.now.bind(performance)];
  let skipped = 0;
  performance.now = () => now() + skipped;
  globalThis.setTimeout = (fire, ms) =>
    ms > 45_000 && ms <= 50_000 ? start(() => { skipped += ms; fire(); }, 1000) : start(fire, ms);`;

const LOCK = { lock: "l", token: 1, lease: "1" };
const waitOf = (url?: URL) => url?.searchParams.get("wait");
const throttle = (res: ServerResponse, status: number, retryAfter?: string) =>
  res.writeHead(status, retryAfter ? { "Retry-After": retryAfter } : {}).end("<html>slow down</html>");

describe("waits", { concurrency: true, timeout: 240_000 }, () => {
  test("a pop, a worker and an observer wait for 50 s at a time", async (t) => {
    const node = await startMock(t, (_, res, url) => {
      if (!waitOf(url)) res.end('{"queue": []}');
      if (waitOf(url) === "0ms") res.writeHead(204).end();
    });
    const c = new Client([node.url]);
    const stop = new AbortController();
    const { signal } = stop;
    const leaders = c.observe("l", { signal });
    await leaders.next();
    const waits = [aborts(c.pop("q", { wait: "1h", signal })), c.work("q", () => {}, { signal }), leaders.next()];
    await until(() => node.requests.length === 4);
    assert.deepEqual(node.requests.slice(1).map(waitOf), ["50000ms", "50000ms", "50000ms"]);
    stop.abort();
    await Promise.all(waits);
  });

  test("a lock waiter keeps its place over many requests and TTLs", async (t) => {
    const { name } = t;
    const proxy = await startProxy(t);
    const tokens = async () => (await client.lockState(name)).queue.map(({ token }) => token);
    const holder = await client.lock(name, { ttl: "1h" });
    const first = proxy.only.lock(name, { ttl: 9, wait: Infinity });
    await until(async () => (await tokens()).length === 2);
    const last = client.lock(name, { wait: Infinity });
    await until(async () => (await tokens()).length === 3);
    const before = await tokens();

    await until(() => proxy.requests.filter(waitOf).length > 5);
    assert.deepEqual(new Set(proxy.requests.map(waitOf)), new Set([null, "3000ms"]));
    assert.deepEqual(await tokens(), before);
    await client.unlock(holder);
    assert.deepEqual(Object.keys(await first), ["lock", "token", "lease"]);
    await client.unlock(await first);
    await client.unlock(await last);
    assert.deepEqual([(await first).token, (await last).token], before.slice(1));
  });

  test("a lock waiter leaves the queue at the end of its wait, and when it is canceled", async ({ name }) => {
    const waiting = async () => (await client.lockState(name)).waiting;
    await client.lock(name, { ttl: "1h" });
    await fails(client.lock(name, { ttl: "1h", wait: 0.2, timeout: 60 }), "locked");
    assert.equal(await waiting(), 0);

    const stop = new AbortController();
    const canceled = aborts(client.lock(name, { ttl: "1h", wait: Infinity, signal: stop.signal }));
    await until(waiting);
    stop.abort();
    await canceled;
    await until(async () => !(await waiting()));
  });

  test("a waiter that is evicted queues again", async ({ name }) => {
    const waiter = async () => (await client.lockState(name)).queue[1]?.token;
    const holder = await client.lock(name, { ttl: "1h" });
    const lock = client.lock(name, { wait: Infinity });
    await until(waiter);
    const token = (await waiter()) ?? 0;
    await client.unlock({ ...holder, token });
    await until(waiter);
    await client.unlock(holder);
    assert.ok((await lock).token > token);
  });

  test("a raw wait reconnects after 50 s with its idempotency key", async (t) => {
    const keys: unknown[] = [];
    const node = await startMock(t, ({ headers }, res) => {
      if (keys.push([headers["idempotency-key"], headers["idempotency-retry"]]) === 2) res.end("{}");
    });
    const code = `${SKIP_SILENCE} await c.request("POST", "locks/l", { ttl: 30, wait: 200 });`;
    const program = startProgram(t, [node.url], code);
    assert.deepEqual([await program.exit, program.stderr], [[0, null], ""]);
    assert.deepEqual(keys, [
      ["issued", undefined],
      ["issued", "1"],
    ]);
  });

  test("all waits of a client share their probes, which end with the last one", async (t) => {
    const node = await startMock(t, (_, res, url) => waitOf(url) === "0ms" && res.writeHead(204).end());
    const c = new Client([node.url]);
    const stop = new AbortController();
    const workers = Array.from({ length: 50 }, (_, i) => c.work(`q${i}`, () => {}, { signal: stop.signal }));
    await until(() => node.requests.length >= 50);

    // One probe per wait would skip these counts.
    const { probes } = node;
    await until(() => node.probes > probes + 1);
    assert.ok(node.probes < probes + 10, `got ${node.probes - probes} probes`);
    stop.abort();
    await Promise.all(workers);
    await sleep(500);
    const atEnd = node.probes;
    await sleep(2500);
    assert.equal(node.probes, atEnd);
  });

  test("all waits leave a hung node", async (t) => {
    const hung = await startMock(t, () => {});
    const healthy = await startMock(t, (_, res) => res.end('{"id": "1"}'));
    const c = new Client([hung.url, healthy.url], { randomize: false });
    const pops = Array.from({ length: 20 }, () => c.pop("q", Infinity));
    await until(() => hung.requests.length === 20);
    hung.hangs = true;
    await Promise.all(pops);
    assert.equal(healthy.requests.length, 20);
  });

  test("a throttled probe ends no wait", async (t) => {
    const node = await startMock(t, async (_, res) => {
      await until(() => node.probes > 2);
      res.end('{"id": "1"}');
    });
    node.readiness = 429;
    const other = await startMock(t, (_, res) => res.end('{"id": "2"}'));
    assert.equal((await new Client([node.url, other.url], { randomize: false }).pop("q", Infinity))?.id, "1");
  });

  const calls: Record<string, (c: Client) => Promise<unknown>> = {
    read: (c) => c.get("k"),
    write: (c) => c.put("k", "v"),
    transaction: (c) => c.transact((tx) => tx.put("k", "v")),
    pop: (c) => c.pop("q", Infinity),
    lock: (c) => c.lock("l"),
    renewal: (c) => c.renew(LOCK),
    watch: async (c) => {
      for await (const _ of c.watch("k", 0)) break;
    },
  };
  for (const [name, call] of Object.entries(calls)) {
    test(`a ${name} is retried after 408 and 429, and not before Retry-After`, async (t) => {
      const times: number[] = [];
      let date = 0;
      const node = await startMock(t, (_, res, { pathname }) => {
        times.push(Date.now());
        if (times.length === 1) throttle(res, 408);
        else if (times.length === 2) throttle(res, 429, "2");
        else if (times.length === 3) {
          date = 1000 * (Math.floor(Date.now() / 1000) + 3);
          throttle(res, 429, new Date(date).toUTCString());
        } else res.end(pathname === "/v1/watch" ? "id: 2\nevent: put\ndata: {}\n\n" : '{"succeeded": true}');
      });
      await call(new Client([node.url], { onOutage() {} }));
      const [, second = 0, third = 0, fourth = 0] = times;
      assert.ok(third - second >= 1990, `retried after ${third - second} ms`);
      assert.ok(fourth >= date - 10, `retried ${date - fourth} ms early`);
    });
  }

  test("a held lock outlasts a throttled renewal", async (t) => {
    let renewals = 0;
    const node = await startMock(t, (_, res, { searchParams }) => {
      const isRenewal = searchParams.has("lease");
      if (isRenewal && ++renewals <= 2) throttle(res, renewals === 1 ? 408 : 429);
      else res.end(JSON.stringify(LOCK));
    });
    await new Client([node.url]).hold("l", { ttl: 12 }, (held) => until(() => renewals > 2 || held.lost));
    assert.equal(renewals, 3);
  });
});
