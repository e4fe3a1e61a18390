// Tests that every option of every call is honored or rejected.

import assert from "node:assert/strict";
import { text as readBody } from "node:stream/consumers";
import { type TestContext, test } from "node:test";
import { Client, KvdError, type Transaction } from "kvd";
import { client, startMock } from "./helpers.js";

const LOCK = { lock: "l", token: 1, lease: "1" };
const MESSAGE = { id: "m", value_base64: "", attempts: 1 };
const methods = (names: string, ...args: unknown[]) => names.split(" ").map((name) => [name, args] as const);

/** The arguments before the options. */
const CLIENT_CALLS = [
  ...methods("locks queues"),
  ...methods("get list count names history delete deleteRange watch watchRevisions renewLease revokeLease", "k"),
  ...methods("leaseState lock hold lockState leader observe pop purge depth pause resume", "k"),
  ...methods("put push enqueue cancelMessage retryDead dropDead messages cancelJob jobState getJob", "k", "dead"),
  ...methods("pushJob replaceJob putJob", "q", "n", "v"),
  ...methods("cancelMessages retryDeadLetters dropDeadLetters", "q", ["m"]),
  ...methods("setTtl increment", "k", 1),
  ...methods("grantLease", 1),
  ...methods("compareAndSwap", "k", "v", 1),
  ...methods("txn", []),
  ...methods("getMany", ["k", "l"]),
  ...methods("transact", (tx: Transaction) => tx.put("k", "v")),
  ...methods("renew unlock", LOCK),
  ...methods("work", "work", () => assert.fail("the job has failed")),
  ...methods("ack nack release renewMessage", "q", MESSAGE),
  ...methods("request", "GET", "cluster", {}, undefined),
];
const TX_CALLS = [
  ...methods("get list delete", "k"),
  ...methods("getMany", ["k", "l"]),
  ...methods("jobStates", [["q", "n"]]),
  ...methods("put push cancelJob getJob", "k", "v"),
  ...methods("increment", "k", 1),
  ...methods("pushJob putJob replaceJob", "q", "n", "v"),
  ...methods("ack", "q", MESSAGE),
];

const each = (names: string, value: unknown) => Object.fromEntries(names.split(" ").map((name) => [name, value]));

/** A value of each option that differs from its default. */
const OPTIONS: Record<string, unknown> = {
  ...each("stale reverse keysOnly keepTtl ifExists prev initial shared running dead", true),
  ...each("revision ifRevision after asOf since until limit priority maxAttempts backoff concurrency", 7),
  ...each("ttl ensureTtl delay visibility wait", 70),
  ...each("token contains lease lock owner reason prefix", "7"),
  ...each("min max timeout maxBackoff", 0),
  at: new Date("2100-01-01"),
  fences: [LOCK],
  compares: [{ key: "k", version: 0 }],
  otherwise: [{ get: { key: "k" } }],
  signal: AbortSignal.abort(),
  onError: (error: unknown) => {
    throw error;
  },
};

type Invoke = (c: Client, options: object) => Promise<unknown>;

/** Returns a function that describes the requests and the outcome of a call, without the times that vary. */
async function newObserver(t: TestContext): Promise<(invoke: Invoke, options: object) => Promise<string>> {
  let seen: unknown[] = [];
  const node = await startMock(t, async (req, res, { pathname, searchParams }) => {
    for (const name of ["wait", "timeout"]) {
      const ms = Number.parseInt(searchParams.get(name) ?? "", 10);
      if (ms) searchParams.set(name, String(Math.round(ms / 10_000)));
    }
    const conditions = [req.headers["if-match"], req.headers["if-none-match"]];
    seen.push([pathname, String(searchParams), conditions, await readBody(req)]);

    // These let calls get as far as their last request.
    if (pathname.endsWith("/work/batch/pop") && seen.length === 1) res.end(JSON.stringify({ messages: [MESSAGE] }));
    else if (pathname.endsWith("/nack") || pathname.endsWith("/settle")) res.end("{}");
    else if (pathname.endsWith("/job") && req.method === "GET") res.end('{"state": "none"}');
    else if (searchParams.get("limit") === "1") res.end('{"revision": 1, "kvs": []}');
    else res.writeHead(400).end('{"error": {"reason": "invalid"}}');
  });
  t.mock.method(console, "error", () => {});
  t.mock.method(Math, "random", () => 0);

  const c = new Client([node.url]);
  return async (invoke, options) => {
    seen = [];
    const outcome = await invoke(c, options).catch((error) => (error instanceof KvdError ? error.reason : `${error}`));
    // A worker's pop and settle overlap.
    return JSON.stringify([outcome, seen.sort()]);
  };
}

async function call(target: object, method: string, args: readonly unknown[], options: object): Promise<void> {
  const last = method === "hold" ? [options, () => {}] : [options];
  const result = Reflect.get(target, method).call(target, ...args, ...last);
  await (result?.next?.() ?? (result instanceof Promise && result));
}

async function checkOptions(t: TestContext, calls: [string, Invoke][]): Promise<void> {
  const observe = await newObserver(t);
  for (const [method, invoke] of calls) {
    const baseline = await observe(invoke, {});
    assert.doesNotMatch(baseline, /TypeError/, method);

    // The rejection of an unknown option lists the known ones.
    const rejection = await observe(invoke, { typo: 1 });
    assert.match(rejection, /unknown option/, method);
    for (const option of /: use ([\w, ]+)/.exec(rejection)?.[1]?.split(", ") ?? []) {
      if (option === "grace") continue; // it changes no request before a stop, so worker.test.ts covers it
      assert.ok(option in OPTIONS, `the option ${option} of ${method} needs a value in this test`);
      assert.notEqual(await observe(invoke, { [option]: OPTIONS[option] }), baseline, `${method} ignores ${option}`);
    }
  }
}

test("each option of the client changes the request, or fails", async (t) => {
  const names = ["constructor", ...CLIENT_CALLS.map(([name]) => name)];
  assert.deepEqual(new Set(names), new Set(Object.getOwnPropertyNames(Client.prototype)));
  await checkOptions(
    t,
    CLIENT_CALLS.map(([name, args]) => [name, (c, options) => call(c, name, args, options)]),
  );
});

test("each option of the constructor changes the request, or fails", async (t) => {
  const seen = new Set<string>();
  const startNode = (index: number) =>
    startMock(t, (req, res) => {
      seen.add(`${index} ${req.headers.authorization}`);
      res.end("{}");
    });
  const urls = [(await startNode(0)).url, (await startNode(1)).url];
  const observe = async (options: object) => {
    seen.clear();
    for (let i = 0; i < 25; i++) await new Client(urls, options).get("k");
    return [...seen].sort().join();
  };

  // failures.test.ts covers onOutage, and endpoints.test.ts allowTokenInClear.
  const options = { token: "t", tls: {}, timeout: 0, randomize: false };
  const names = [...Object.keys(options), "onOutage", "allowTokenInClear"];
  await assert.rejects(observe({ typo: 1 }), new RegExp(`use ${names.join(", ")}$`));
  const baseline = await observe({});
  for (const [name, value] of Object.entries(options)) {
    assert.notEqual(await observe({ [name]: value }).catch(String), baseline, name);
  }
});

test("each option of a transaction changes the request, or fails", async (t) => {
  const names = await client.transact((tx) => Object.keys(tx));
  assert.deepEqual(new Set(TX_CALLS.map(([name]) => name)), new Set(names));
  await checkOptions(
    t,
    TX_CALLS.map(([name, args]) => [name, (c, options) => c.transact((tx) => call(tx, name, args, options))]),
  );
});

test("a delete rejects an empty prefix or bound, and no field is dropped", async (t) => {
  const node = await startMock(t, (_, res) => res.end("{}"));
  const c = new Client([node.url]);
  await assert.rejects(c.deleteRange(""), TypeError);
  await assert.rejects(c.deleteRange({}), TypeError);
  for (const empty of ["", undefined as never]) {
    await assert.rejects(c.txn([{ delete: { prefix: empty } }]), TypeError);
    for (const range of [{ start: empty }, { end: empty }, { start: "a", end: empty }, { start: empty, end: "b" }]) {
      await assert.rejects(c.deleteRange(range), TypeError);
      await assert.rejects(c.txn([{ delete: range as never }]), TypeError);
    }
  }

  for (const fields of [{ text: "b" }, { value_base64: "Yg==" }, { key_base64: "Yg==" }]) {
    await assert.rejects(c.txn([{ put: { key: "k", value: "a", ...fields } }]), /mutually exclusive/);
  }
  await assert.rejects(c.request("DELETE", "keys?prefix=a&prefix=b"), TypeError);
  await assert.rejects(c.request("DELETE", "keys?prefix=a", { prefix: "b" }), TypeError);
  assert.deepEqual(node.requests, []);
});
