// Tests that waits survive a proxy, and cost little. The tests mostly wait, so they all overlap.

import assert from "node:assert/strict";
import type { ServerResponse } from "node:http";
import { describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Client } from "kvd";
import { aborts, client, startMock, startProgram, startProxy, until } from "./helpers.js";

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

  test("a lock waiter reconnects after 50 s, and keeps its place", async (t) => {
    const { name } = t;
    const proxy = await startProxy(t);
    const tokens = async () => (await client.lockState(name)).queue.map(({ token }) => token);
    const holder = await client.lock(name, { ttl: "1h" });
    const code = `${SKIP_SILENCE} await c.unlock(await c.lock(${JSON.stringify(name)}, { wait: Infinity }));`;
    const program = startProgram(t, [proxy.url], code);
    await until(async () => (await tokens()).length === 2);
    const last = client.lock(name, { wait: Infinity });
    await until(async () => (await tokens()).length === 3);
    const before = await tokens();

    // A node gives a closed connection 2 s to return.
    const requests = () => proxy.requests.filter(waitOf).length;
    const sent = requests();
    await until(() => requests() > sent + 4);
    assert.deepEqual(await tokens(), before);
    await client.unlock(holder);
    assert.deepEqual([await program.exit, program.stderr], [[0, null], ""]);
    await client.unlock(await last);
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
    const node = await startMock(t, (req, res, { pathname }) => {
      const isRenewal = req.method === "POST" && pathname === "/v1/leases/1";
      if (isRenewal && ++renewals <= 2) throttle(res, renewals === 1 ? 408 : 429);
      else res.end(JSON.stringify({ ...LOCK, locks: ["l"] }));
    });
    await new Client([node.url]).hold("l", { ttl: 12 }, (held) => until(() => renewals > 2 || held.lost));
    assert.equal(renewals, 3);
  });
});
