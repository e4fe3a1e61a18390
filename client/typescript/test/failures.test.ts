// Tests outages, slow requests and failing jobs. The tests mostly wait, so they all overlap.

import assert from "node:assert/strict";
import { once } from "node:events";
import type { IncomingMessage, ServerResponse } from "node:http";
import { type AddressInfo, connect, createServer } from "node:net";
import { describe, type TestContext, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Client, type KvdError } from "kvd";
import { aborts, client, ENDPOINTS, fails, KEYS_PATH, startMock, startProgram, until } from "./helpers.js";

/** Longer than an ordinary attempt. */
const SLOW_MS = 6500;
const PLACE = { lock: "l", token: 1, lease: "1", waiting: true };
const LARGE = "x".repeat(1 << 20);

const reply = (res: ServerResponse, body: object, status = 200) => res.writeHead(status).end(JSON.stringify(body));
const timeoutMs = (url?: URL) => Number.parseInt(url?.searchParams.get("timeout") ?? "", 10);
const inOrder = (...nodes: { url: string }[]) =>
  new Client(
    nodes.map(({ url }) => url),
    { randomize: false },
  );

/** Starts a TCP proxy to the first node that limits uploads, and counts their bytes. */
async function startSlowLink(t: TestContext, bytesPerSecond: number) {
  const state = { uploaded: 0 };
  const { hostname, port } = new URL(ENDPOINTS[0] ?? "");
  const server = createServer(async (near) => {
    const far = connect(Number(port), hostname).on("error", () => near.destroy());
    t.after(() => near.destroy());
    far.pipe(near.on("error", () => {}).on("close", () => far.destroy()));
    near.on("data", (data) => {
      state.uploaded += data.length;
      far.write(data);
      near.pause();
      setTimeout(() => near.resume(), (1000 * data.length) / bytesPerSecond);
    });
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close());
  return Object.assign(state, { url: `http://127.0.0.1:${(server.address() as AddressInfo).port}` });
}

type Wait = (c: Client, signal: AbortSignal, onError: (error: unknown) => void) => Promise<unknown>;
const WAITS: Record<string, Wait> = {
  work: (c, signal, onError) => c.work("q", () => {}, { signal, onError }),
  watch: (c, signal) => c.watch("k", { signal }).next(),
  watchRevisions: (c, signal) => c.watchRevisions("k", { signal }).next(),
  observe: (c, signal) => {
    const leaders = c.observe("l", { signal });
    return leaders.next().then(() => leaders.next());
  },
  pop: (c, signal) => aborts(c.pop("q", { wait: Infinity, signal })),
  lock: (c, signal) => aborts(c.lock("l", { wait: Infinity, signal })),
  hold: (c, signal) => aborts(c.hold("l", { wait: Infinity, signal }, () => {})),
};

describe("failures", { concurrency: true, timeout: 240_000 }, () => {
  for (const [name, wait] of Object.entries(WAITS)) {
    test(`${name} reports each outage and each cause once`, async (t) => {
      let isOverloaded = false;
      const node = await startMock(t, (req, res, { pathname, search }) => {
        const error = { reason: "overloaded", message: `request ${"x".repeat(node.requests.length)}` };
        if (isOverloaded) reply(res, { error }, 503);
        else if (pathname === "/v1/watch") res.write("id: 1\nevent: progress\ndata: {}\n\n");
        else if (pathname === "/v1/keys") reply(res, { revision: 1 });
        else if (search.includes("enqueue")) reply(res, PLACE, 202);
        else if (req.method === "DELETE") reply(res, {});
        else if (search === "") reply(res, { queue: [] });
      });
      const reports: string[] = [];
      const record = (error: unknown) => reports.push((error as KvdError).message);
      const count = (cause: string) => reports.filter((report) => report.includes(cause)).length;
      const stop = new AbortController();
      t.after(() => stop.abort());
      const result = wait(new Client([node.url], { onOutage: record }), stop.signal, record);
      const isServed = async () => {
        const { probes } = node;
        const requests = node.requests.length;
        await until(() => (name.startsWith("watch") ? node.requests.length > requests : node.probes > probes + 1));
        await sleep(500);
      };

      await isServed();
      node.close();
      await until(() => count("ECONNREFUSED") > 0);
      await sleep(2500);
      isOverloaded = true;
      node.server.listen(Number(new URL(node.url).port), "127.0.0.1");
      const { length } = node.requests;
      await until(() => node.requests.length > length + 3);
      assert.deepEqual([count("ECONNREFUSED"), count("overloaded")], [1, 1], String(reports));

      isOverloaded = false;
      await isServed();
      node.close();
      await until(() => count("ECONNREFUSED") === 2);
      stop.abort();
      await result;
    });
  }

  test("a wait reports hung nodes, but not a failover", async (t) => {
    const hung = await startMock(t, () => {});
    hung.hangs = true;
    const healthy = await startMock(t, (_, res) => sleep(100).then(() => reply(res, { id: "1" })));
    const onOutage = t.mock.fn();
    await new Client([hung.url, healthy.url], { randomize: false, onOutage }).pop("q", Infinity);
    assert.equal(onOutage.mock.callCount(), 0);

    const silent = createServer((socket) => socket.resume().on("error", () => {})).listen(0, "127.0.0.1");
    t.after(() => silent.close());
    await once(silent, "listening");
    const url = `http://127.0.0.1:${(silent.address() as AddressInfo).port}`;
    const program = startProgram(t, [url], 'await c.watch("k").next();');
    await until(() =>
      /^kvd: unavailable: no node is available, still retrying: .*timed out.*HTTP port/.test(program.stderr),
    );
  });

  test("a wait reports a node without a quorum once, and keeps its request", async (t) => {
    const node = await startMock(t, (_, res, { searchParams }) => searchParams.has("wait") || reply(res, PLACE, 202));
    node.readiness = 503;
    const reports: string[] = [];
    const stop = new AbortController();
    t.after(() => stop.abort());
    const c = new Client([node.url], { onOutage: ({ message }) => reports.push(message) });
    const result = aborts(c.lock("l", { ttl: "1h", wait: Infinity, signal: stop.signal }));
    await until(() => node.probes > 3);
    assert.deepEqual([reports.length, node.requests.length], [1, 2]);
    assert.match(String(reports), /no node is ready/);
    stop.abort();
    await result;

    const onOutage = (error: unknown) => {
      throw error;
    };
    await fails(new Client([node.url], { onOutage }).lock("l", { wait: Infinity }), "unavailable");
  });

  test("a watch reports a node without a quorum once", async (t) => {
    const progress = "id: 1\nevent: progress\ndata: {}\n\n";
    const node = await startMock(t, (_, res) => res.write(`${progress.repeat(5)}id: 2\nevent: put\ndata: {}\n\n`));
    node.readiness = 503;
    const reports: string[] = [];
    const changes = new Client([node.url], { onOutage: ({ message }) => reports.push(message) }).watch("k", 0);
    await changes.next();
    await changes.return(undefined);
    assert.equal(reports.length, 1);
    assert.match(String(reports), /no node is ready/);
  });

  test("an outage handler that throws ends its wait", async (t) => {
    const node = await startMock(t, (_, res) => reply(res, { error: { reason: "unavailable" } }, 503));
    const rethrow = (error: unknown) => {
      throw error;
    };
    const c = new Client([node.url], { onOutage: rethrow });
    await fails(
      c.work("q", () => {}, { onError: rethrow }),
      "unavailable",
    );
    await fails(c.watch("k").next(), "unavailable");
    await fails(c.lock("l", { wait: Infinity }), "unavailable");
  });

  test("a slow upload is sent once", async (t) => {
    const link = await startSlowLink(t, 150_000);
    await inOrder(link).put(t.name, LARGE, { timeout: 120 });
    assert.ok(link.uploaded < 1.5 * LARGE.length, `uploaded ${link.uploaded} bytes`);
  });

  const scans: Record<string, (c: Client) => Promise<unknown>> = {
    count: (c) => c.count("k", { timeout: 100 }),
    search: (c) => c.names("k", { contains: "x", timeout: 100 }),
    "raw count": (c) => c.request("GET", "keys?count_only", {}, undefined, { timeout: 100 }),
  };
  for (const [name, scan] of Object.entries(scans)) {
    test(`a slow ${name} is not abandoned`, async (t) => {
      const node = await startMock(
        t,
        (_, res) => node.requests.length === 1 && sleep(SLOW_MS).then(() => reply(res, { entries: [] })),
      );
      await scan(inOrder(node));
      assert.ok(timeoutMs(node.requests[0]) > 90_000);
    });
  }

  test("any other slow request gets more time in its retry", async (t) => {
    const node = await startMock(t, (_, res) => sleep(SLOW_MS).then(() => reply(res, { kvs: [] })));
    await inOrder(node).list("k", { timeout: 100 });
    assert.equal(timeoutMs(node.requests[1]), 10_000);
  });

  const bulk: Record<string, (c: Client) => Promise<unknown>> = {
    "an upload": (c) => c.put("k", LARGE, { timeout: "1h" }),
    "a count": (c) => c.count("k", { timeout: "1h" }),
  };
  for (const [name, call] of Object.entries(bulk)) {
    test(`${name} leaves a hung node`, async (t) => {
      const hung = await startMock(t, () => {});
      hung.hangs = true;
      const healthy = await startMock(t, (req, res) => req.resume().on("end", () => reply(res, {})));
      await call(inOrder(hung, healthy));
      assert.ok(timeoutMs(healthy.requests[0]) > 0);
    });

    test(`${name} leaves a dropped connection to a healthy node`, async (t) => {
      const node = await startMock(t, (req, res) => req.resume().on("end", () => reply(res, {})));
      // The first request gets no response at all, not even "100 Continue".
      const [serve] = node.server.listeners("request");
      let requests = 0;
      const dropFirst = (req: IncomingMessage, res: ServerResponse) => {
        if (["/readyz", "/livez", KEYS_PATH].includes(req.url ?? "") || requests++ > 0) serve?.(req, res);
      };
      node.server.removeAllListeners("request").on("request", dropFirst).on("checkContinue", dropFirst);
      await call(inOrder(node));
      assert.equal(node.requests.length, 1);
    });
  }

  test("the retry of an upload cannot outlive its idempotency key", async (t) => {
    const node = await startMock(t, (req, res) =>
      req.resume().on("end", () => (node.requests.length === 1 ? res.destroy() : reply(res, {}))),
    );
    await inOrder(node).put("k", LARGE, { timeout: 200 });
    assert.ok(timeoutMs(node.requests[0]) > 190_000);
    assert.ok(timeoutMs(node.requests[1]) <= 50_000);
  });

  /** Starts a node on which a transaction commits only under a latch. */
  const startContended = (t: TestContext, serveLatch: (res: ServerResponse) => unknown) =>
    startMock(t, (_, res, { pathname, searchParams }) =>
      pathname === "/v1/latches" ? serveLatch(res) : reply(res, { succeeded: searchParams.has("latch") }),
    );

  test("a transaction keeps its place while it waits for a latch", async (t) => {
    const node = await startContended(t, (res) => sleep(SLOW_MS).then(() => reply(res, { latch: "1" })));
    await inOrder(node).transact((tx) => tx.put("k", ""), { timeout: 100 });
    assert.deepEqual(
      node.requests.map(({ pathname }) => pathname),
      ["/v1/txn", "/v1/latches", "/v1/txn"],
    );
    assert.equal(timeoutMs(node.requests[1]), 50_000);
  });

  const dismiss = (res: ServerResponse, revision: number) =>
    reply(res.setHeader("Location", "/followed"), { error: { reason: "dismissed", revision } }, 307);

  test("a dismissed request for a latch returns to its node with its age", async (t) => {
    const node = await startContended(t, (res) =>
      sleep(5).then(() =>
        node.requests.length <= 21 ? dismiss(res, node.requests.length) : reply(res, { latch: "1" }),
      ),
    );
    const other = await startMock(t, () => {});
    await inOrder(node, other).transact((tx) => tx.put("k", ""), { timeout: 50 });
    const latches = node.requests.slice(1, -1);
    assert.deepEqual(
      latches.map(({ pathname, searchParams }) => [pathname, searchParams.get("since")]),
      Array.from({ length: 21 }, (_, i) => ["/v1/latches", i === 0 ? null : String(i + 1)]),
    );
    assert.ok(timeoutMs(latches[20]) < timeoutMs(latches[0]));
    assert.equal(other.requests.length, 0);
  });

  test("dismissals end with the call", async (t) => {
    const node = await startContended(t, (res) => sleep(50).then(() => dismiss(res, 7)));
    await fails(
      inOrder(node).transact((tx) => tx.put("k", ""), { timeout: 5 }),
      "conflict",
    );
    assert.equal(node.requests.filter(({ pathname }) => pathname === "/v1/txn").length, 1);
  });

  test("the second latch covers the counters", async (t) => {
    const kinds: string[] = [];
    const node = await startMock(t, async (req, res) => {
      const body = JSON.parse(Buffer.concat(await req.toArray()).toString());
      kinds.push(...Object.keys(body.then[0]));
      reply(res, { latch: "1", succeeded: kinds.length === 5 });
    });
    await inOrder(node).transact((tx) => void tx.increment("n"));
    assert.deepEqual(kinds, ["increment", "increment", "increment", "delete", "increment"]);
  });

  test("a latch is expected to cover a commit only if that had a latch", async (t) => {
    const node = await startMock(t, (_, res, { pathname }) => {
      if (pathname === "/v1/latches") reply(res, { latch: "1" });
      else if (node.requests.length > 4) reply(res, { succeeded: true });
      else setTimeout(() => reply(res, { succeeded: false }), 2100);
    });
    await inOrder(node).transact((tx) => tx.put("k", ""));
    const expected = node.requests.flatMap(({ searchParams }) => searchParams.getAll("expected"));
    assert.deepEqual(
      expected.map((ms) => Number.parseInt(ms, 10) >= 2000),
      [false, true],
    );
  });

  test("a wait for a latch leaves a hung node, and ends with its call", async (t) => {
    const hung = await startContended(t, () => {
      hung.hangs = true;
    });
    const healthy = await startContended(t, (res) => reply(res, { latch: "1" }));
    await inOrder(hung, healthy).transact((tx) => tx.put("k", ""), { timeout: Infinity });
    assert.deepEqual([timeoutMs(hung.requests[1]), healthy.requests.length], [50_000, 3]);

    const busy = await startContended(t, () => {});
    await fails(
      inOrder(busy).transact((tx) => tx.put("k", ""), { timeout: 3 }),
      "conflict",
    );
  });

  test("a job that ends its process uses an attempt", async (t) => {
    const work = `await c.work(${JSON.stringify(t.name)}, () => process.exit(3), { visibility: 3, maxAttempts: 1 });`;
    await client.push(t.name, "poison");
    assert.deepEqual(await startProgram(t, ENDPOINTS, work).exit, [3, null]);
    await until(
      async () => !(await client.pop(t.name, { wait: 1, maxAttempts: 1 })) && (await client.depth(t.name)).dead,
    );
  });

  test("a cancellation within a handler uses an attempt, and does not end the worker", async ({ name }) => {
    const stop = new AbortController();
    await client.push(name, "poison", { priority: 1 });
    await client.push(name, "good");
    const handler = ({ text }: { text?: string }) =>
      text === "good" ? stop.abort() : AbortSignal.abort().throwIfAborted();
    await client.work(name, handler, { maxAttempts: 1, signal: stop.signal, onError() {} });
    const { waiting, taken, dead } = await client.depth(name);
    assert.deepEqual([waiting, taken, dead], [0, 0, 1]);
  });

  test("the path of an endpoint is not dropped silently", async ({ name }) => {
    for (const suffix of ["/kvd", "/v1/keys", "?token=x"]) {
      assert.throws(() => new Client([ENDPOINTS[0] + suffix]), /must have no path or query/);
    }
    for (const suffix of ["/", "/v1", "/v1/"])
      assert.equal(await new Client([ENDPOINTS[0] + suffix]).get(name), undefined);
  });
});
