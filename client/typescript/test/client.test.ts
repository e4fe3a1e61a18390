// Tests the installed client against a cluster of three nodes, and kills the first one.
// test/e2e/languages runs this file, and describes the environment variables.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { globalAgent } from "node:https";
import { connect, createServer, type Socket } from "node:net";
import { afterEach, beforeEach, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Client, KvdError, type Message } from "kvd";

function env(name: string): string {
  return process.env[name] ?? assert.fail(`${name} is not set`);
}

const ENDPOINTS = env("ENDPOINTS").split(",");
const LAST_NODE = ENDPOINTS.at(-1) ?? "";
const PROXY = env("PROXY_ENDPOINT");
const NAMES = ["a/b", "/a//b/", "a b+c", "100%", "%2F", ".", "..", "../x", "a?b=c&d#e", "q/pop", "ключ🔑", "a\r\nb: c"];

// What the proxy does with a request: pass it on, close the connection before or after the node has executed it, or
// never respond, with or without passing it on. A number is the status of an error that the proxy returns itself.
type Action = "forward" | "drop request" | "drop response" | "withhold response" | "hang" | number;

function address(endpoint: string): { host: string; port: number } {
  const url = new URL(endpoint);
  return { host: url.hostname, port: Number(url.port) };
}

/** Forwards connections to the last node. It applies the actions in script to the next requests, then default. */
class FaultyProxy {
  script: Action[] = [];
  default: Action = "forward";
  requests = 0;
  readonly connections: Socket[] = [];
  readonly listener = createServer((socket) => this.#serve(socket)).listen(address(PROXY));

  /** Returns once the clients have noticed. */
  async disconnect(): Promise<void> {
    const open = this.connections.filter((socket) => !socket.destroyed);
    await Promise.all(open.map((socket) => new Promise((resolve) => socket.end().on("close", resolve))));
  }

  #serve(socket: Socket): void {
    this.connections.push(socket);
    let action: Action = "forward";
    const node = connect(address(LAST_NODE));
    node.on("data", (data) => {
      if (action === "drop response") socket.destroy();
      else if (action !== "withhold response") socket.write(data);
    });
    node.on("error", () => socket.destroy());
    socket.on("error", () => node.destroy()).on("close", () => node.destroy());
    socket.on("data", (data) => {
      // The faults spare a request for an idempotency key or the cluster ID, so that they hit the call itself.
      if (data.includes("POST /v1/idempotency-keys") || data.includes("GET /livez")) {
        action = "forward";
      } else if (data.includes(" HTTP/1.1\r\n")) {
        this.requests++;
        action = this.script.shift() ?? this.default;
      }
      if (typeof action === "number") socket.end(`HTTP/1.1 ${action} Error\r\nConnection: close\r\n\r\n`);
      else if (action === "drop request") socket.destroy();
      else if (action !== "hang") node.write(data);
    });
  }
}

const client = new Client(ENDPOINTS, { randomize: false });
const proxied = new Client([PROXY]);
let proxy: FaultyProxy;

beforeEach(async () => {
  proxy = new FaultyProxy();
  await once(proxy.listener, "listening");
});

afterEach(async () => {
  proxy.listener.close();
  await proxy.disconnect();
});

function fails(result: Promise<unknown>, reason: string): Promise<void> {
  return assert.rejects(result, (error) => error instanceof KvdError && error.reason === reason);
}

async function pop(queue: string): Promise<Message> {
  return (await client.pop(queue, 30)) ?? assert.fail(`queue ${queue} is empty`);
}

async function firstChange(prefix: string, after: number): Promise<[string, string?]> {
  for await (const { key, text } of client.watch(prefix, after)) return [key, text];
  assert.fail("the watch has ended");
}

test("names stay text", async () => {
  for (const name of NAMES) {
    const { revision } = await client.put(name, name);
    assert.equal((await client.get(name))?.text, name);
    assert.ok((await client.list(name)).kvs.some((kv) => kv.key === name));
    assert.deepEqual(await firstChange(name, revision - 1), [name, name]);
    assert.ok(await client.compareAndSwap(name, "", revision));
    await client.hold(name, 30, 0, async ({ lock }) => {
      assert.equal(lock.lock, name);
      await client.txn([{ push: { queue: name, text: name } }], { fences: [lock] });
    });
    await client.nack(name, await pop(name));
    const message = await pop(name);
    assert.deepEqual([message.text, message.attempts], [name, 2]);
    await client.ack(name, message);
    assert.equal((await client.delete(name)).deleted, 1);
  }
});

test("invalid arguments are not retried", async ({ name }) => {
  assert.throws(() => new Client(ENDPOINTS, "a\r\nb: c"), /one line/);
  await assert.rejects(client.put("\ud800", ""), URIError);
  await fails(client.put(name, "x".repeat(16 << 20)), "value_too_large");
  // @ts-expect-error: a revision is a number
  await assert.rejects(client.compareAndSwap(name, "", "x"), TypeError);
});

test("list reads all pages, and watch continues", async ({ name }) => {
  const keys = Array.from({ length: 1100 }, (_, i) => `${name}/${1000 + i}`);
  for (let i = 0; i < keys.length; i += 100) {
    await client.txn(keys.slice(i, i + 100).map((key) => ({ put: { key, text: "" } })));
  }
  const { kvs, revision } = await client.list(name);
  const listed = kvs.map((kv) => kv.key);
  assert.deepEqual(listed, keys);

  await client.put(`${name}/0`, "new");
  assert.deepEqual(await firstChange(name, revision), [`${name}/0`, "new"]);
  assert.deepEqual((await client.list("absent")).kvs, []);
});

test("compare-and-swap", async ({ name }) => {
  const created = await client.compareAndSwap(name, "1", 0);
  assert.ok(created);
  assert.equal(await client.compareAndSwap(name, "2", 0), undefined);
  proxy.script = ["drop response"];
  assert.ok(await proxied.compareAndSwap(name, "3", created.revision, 600.5));
  assert.equal(await client.compareAndSwap(name, "4", created.revision), undefined);
  assert.equal((await client.get(name))?.text, "3");
});

test("nack with a delay", async ({ name }) => {
  await client.push(name, "job");
  await client.nack(name, await pop(name), 600);
  assert.equal(await client.pop(name, 0.1), undefined);
  assert.equal((await client.request<{ delayed: number }>("GET", `queues/${name}`)).delayed, 1);
});

test("connections are reused", async ({ name }) => {
  for (let i = 0; i < 3; i++) {
    await proxied.increment(name);
    assert.equal(await proxied.get("absent"), undefined);
    assert.equal(await proxied.pop("absent"), undefined);
  }
  // On a busy host, an attempt can time out, and its retry needs a new connection.
  const retries = proxy.requests - 9;
  assert.ok(proxy.connections.length <= 1 + retries, `${proxy.connections.length} connections, ${retries} retries`);
});

test("a canceled wait gives back what it got", { timeout: 120_000 }, async (t) => {
  const { name } = t;
  const stop = new AbortController();
  const options = { wait: Infinity, signal: stop.signal };
  proxy.default = "withhold response";
  await client.push(name, "job");
  const waits = [proxied.lock(name, { ttl: "1h", ...options }), proxied.pop(name, { visibility: "1h", ...options })];
  while (!(await client.leader(name)) || (await client.depth(name)).taken === 0) await sleep(100);

  // The clock stands still, so that the cleanup cannot time out on a busy host.
  const now = performance.now();
  t.mock.method(performance, "now", () => now);
  proxy.default = "forward";
  stop.abort();
  await Promise.all(waits.map((wait) => assert.rejects(wait, { name: "AbortError" })));
  t.mock.restoreAll();
  assert.equal(await client.leader(name), undefined);
  assert.equal((await pop(name)).attempts, 1);
});

test("a write is applied once on a closed connection", async ({ name }) => {
  await proxied.increment(name);
  await proxy.disconnect();
  assert.equal((await proxied.increment(name)).number, 2);
  proxy.script = ["drop request"];
  assert.equal((await proxied.increment(name)).number, 3);
  proxy.script = ["drop response", 503];
  assert.equal((await proxied.increment(name)).number, 4);
  assert.equal((await client.get(name))?.text, "4");
});

test("a request that was not sent fails immediately", { timeout: 20_000 }, async ({ name }) => {
  await proxied.get(name);
  proxy.listener.close();
  await proxy.disconnect();

  await fails(proxied.put(name, "1"), "unavailable");
  await fails(proxied.watch(name, 1).next(), "unavailable");
  assert.equal((await new Client([PROXY, LAST_NODE], { randomize: false }).increment(name)).number, 1);
});

test("TLS", async ({ name }) => {
  const secure = new Client([env("TLS_ENDPOINT")]);
  await assert.rejects(secure.increment(name), /unavailable: cannot connect.*certificate/);
  const ownAgent = new Client([env("TLS_ENDPOINT")], { tls: { ca: readFileSync(env("TLS_CA")) } });
  assert.equal(await ownAgent.get(name), undefined);
  globalAgent.options.ca = readFileSync(env("TLS_CA"));
  assert.equal((await secure.increment(name)).number, 1);
  assert.equal((await secure.increment(name)).number, 2);
});

test("a sent write is unknown if the node is gone", async (t) => {
  await proxied.get(t.name);
  proxy.listener.close();
  proxy.script = ["drop response"];
  const result = proxied.increment(t.name, 1, { timeout: "1h" });
  await once(proxy.listener, "close");

  // The retries end before the idempotency key can expire, whatever the timeout.
  const now = performance.now.bind(performance);
  t.mock.method(performance, "now", () => now() + 50_000);
  await fails(result, "outcome_unknown");
  t.mock.restoreAll();
  assert.equal((await client.get(t.name))?.text, "1");
});

test("a sent write is unknown if its retry is denied", async ({ name }) => {
  proxy.script = [403, "drop response", 403];
  await fails(proxied.increment(name), "http");
  await fails(proxied.increment(name), "outcome_unknown");
  assert.equal((await client.get(name))?.text, "1");
});

test("a lock is renewed past an unreachable node", async ({ name }) => {
  await new Client([PROXY, ...ENDPOINTS], { randomize: false }).hold(name, 12, 0, async () => {
    proxy.default = "hang";
    await fails(client.lock(name, 30, 13), "locked");
  });
  await client.unlock(await client.lock(name, 30));
});

test("a wait can be longer than the TTL", async ({ name }) => {
  await client.lock(name, 9);
  assert.equal(await client.hold(name, 8, 60, ({ signal }) => sleep(100, "done", { signal })), "done");
});

test("a loss is reported before the next grant", async ({ name }) => {
  const result = proxied.hold(name, 3.5, 0, async ({ signal }) => {
    proxy.default = "hang";
    await client.lock(name, 30, 60);
    assert.ok(signal.aborted);
  });
  await fails(result, "lock_lost");
});

test("a loss is visible while the event loop is blocked", async ({ name }) => {
  const result = client.hold(name, 2, 0, (held) => {
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 2000);
    assert.ok(held.lost);
  });
  await fails(result, "lock_lost");
});

test("a release by another client is a loss", async ({ name }) => {
  const noticed = client.hold(name, 9, 0, async ({ lock, signal }) => {
    await client.unlock(lock);
    await sleep(7000, undefined, { signal });
    assert.fail("the signal has not aborted");
  });
  await fails(noticed, "lock_lost");
  const unnoticed = client.hold(name, 600, 0, ({ lock }) => client.unlock(lock));
  await fails(unnoticed, "lock_lost");
});

for (const grant of ["an immediate grant", "a wait"]) {
  test(`a forced release after ${grant} is a loss`, async ({ name }) => {
    if (grant === "a wait") await client.lock(name, 2);
    const result = client.hold(name, 12, 60, async ({ signal }) => {
      const node = new URL(env("GRPC_ENDPOINT")).host;
      execFileSync(env("KVCTL"), ["--endpoints", node, "lock", "release", name, "--force"]);
      await sleep(30_000, undefined, { signal });
      assert.fail("the signal has not aborted");
    });
    await fails(result, "lock_lost");
  });
}

test("a lock is released after an exception", async ({ name }) => {
  const result = client.hold(name, 600, 0, () => Promise.reject(new RangeError()));
  await assert.rejects(result, RangeError);
  await client.unlock(await client.lock(name, 30));
});

test("a lock and writes survive a node failure", async ({ name }) => {
  const ttl = 12;
  await client.hold(name, ttl, 0, async ({ lock, signal }) => {
    const increments = Array.from({ length: 40 }, () => client.increment(name));
    await Promise.race(increments);
    process.kill(Number(env("FIRST_NODE_PID")), "SIGKILL");
    const numbers = (await Promise.all(increments)).map(({ number }) => number);
    assert.equal(new Set(numbers).size, 40);
    assert.equal((await client.get(name))?.text, "40");

    await sleep(1000 * ttl, undefined, { signal });
    await client.txn([{ delete: { key: name } }], { fences: [lock] });
  });
});
