// Tests that every argument and option of every call is honored or rejected.

import assert from "node:assert/strict";
import { text as readBody } from "node:stream/consumers";
import { type TestContext, test } from "node:test";
import { inspect } from "node:util";
import { Client, type Compare, KvdError, type Op } from "kvd";
import { CLIENT_CALLS, call, LOCK, MESSAGE, TX_CALLS, VALUE } from "./calls.js";
import { client, startMock } from "./helpers.js";

const each = (names: string, value: unknown) => Object.fromEntries(names.split(" ").map((name) => [name, value]));

/** A value of each option that differs from its default. */
const OPTIONS: Record<string, unknown> = {
  ...each("stale reverse keysOnly keepTtl ifExists prev initial shared running dead asPrefix", true),
  ...each("revision ifRevision after asOf since until limit priority maxAttempts maxInFlight backoff concurrency", 7),
  ...each("ttl ensureTtl delay visibility wait", 70),
  ...each("token contains lease lock owner reason prefix", "7"),
  ...each("min max timeout maxBackoff", 0),
  at: new Date("2100-01-01"),
  fences: [LOCK],
  compares: [{ key: "k", version: 0 }],
  otherwise: [{ get: { key: "k" } }],
  signal: AbortSignal.abort(),
  upToRevision: 7,
  onError: (error: unknown) => {
    throw error;
  },
};

/** For the other options, undefined is the default. */
const GUARDS =
  "ifRevision ifExists compares fences lease lock min max prefix contains revision upToRevision asOf after since until";
/** For the other options, an empty string is rejected. */
const MAY_BE_EMPTY = "token contains owner reason prefix";
/** These fit no argument and no option. */
const MISTYPED = [null, Number.NaN, Symbol("s"), new Map(), Promise.resolve(1), [undefined]];

type Invoke = (c: Client, options: object) => Promise<unknown>;

/** Returns a function that describes the requests and the outcome of a call, without the times that vary. */
async function newObserver(t: TestContext): Promise<(invoke: Invoke, options: object) => Promise<string>> {
  let seen: unknown[] = [];
  const node = await startMock(t, async (req, res, { pathname, searchParams }) => {
    for (const name of ["wait", "timeout"]) {
      const ms = Number.parseInt(searchParams.get(name) ?? "", 10);
      if (ms) searchParams.set(name, String(Math.round(ms / 20_000)));
    }
    const conditions = [req.headers["if-match"], req.headers["if-none-match"]];
    const body = await readBody(req);
    seen.push([pathname, String(searchParams), conditions, body]);
    const results = body.match(/"job_state"/g)?.map(() => ({ job_state: { state: "none" } }));

    // These let calls get as far as their last request.
    if (pathname.endsWith("/tasks/batch/pop") && seen.length === 1) res.end(JSON.stringify({ messages: [MESSAGE] }));
    else if (pathname.endsWith("/nack") || pathname.endsWith("/settle")) res.end("{}");
    else if (pathname.endsWith("/job") && req.method === "GET") res.end('{"state": "none"}');
    else if (results) res.end(JSON.stringify({ revision: 1, results }));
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

/** What an observer returns for a TypeError without a request. */
const REJECTED = /^\["TypeError: .*",\[\]\]$/;

async function checkOptions(t: TestContext, calls: [string, Invoke][]): Promise<void> {
  const observe = await newObserver(t);
  for (const [method, invoke] of calls) {
    const baseline = await observe(invoke, {});
    assert.doesNotMatch(baseline, /TypeError/, method);

    // The rejection of an unknown option lists the known ones.
    const rejection = await observe(invoke, { typo: 1 });
    assert.match(rejection, /unknown option/, method);
    for (const option of /: use ([\w, ]+)/.exec(rejection)?.[1]?.split(", ") ?? []) {
      // The grace changes no request before a stop, so worker.test.ts covers it.
      if (option !== "grace") {
        assert.ok(option in OPTIONS, `the option ${option} of ${method} needs a value in this test`);
        assert.notEqual(await observe(invoke, { [option]: OPTIONS[option] }), baseline, `${method} ignores ${option}`);
      }

      const missing = await observe(invoke, { [option]: undefined });
      if (GUARDS.split(" ").includes(option)) assert.match(missing, REJECTED, `${method} accepts ${option}: undefined`);
      else assert.equal(missing, baseline, `${method} has no default for ${option}: undefined`);
      for (const value of MAY_BE_EMPTY.split(" ").includes(option) ? MISTYPED : ["", ...MISTYPED]) {
        const outcome = await observe(invoke, { [option]: value });
        assert.match(outcome, REJECTED, `${method} accepts ${option}: ${inspect(value)}`);
      }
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

  const secure = ["https://127.0.0.1:1"];
  for (const value of MISTYPED) {
    assert.throws(() => new Client(value as never), TypeError);
    assert.throws(() => new Client(secure, value as never), TypeError);
    for (const name of names) assert.throws(() => new Client(secure, { [name]: value }), TypeError, name);
  }
  for (const tls of [false, "", { ca: undefined }, { ca: "" }, { ca: [] }, { cert: "" }, { key: Buffer.of() }]) {
    assert.throws(() => new Client(secure, { tls } as never), TypeError, inspect(tls));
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
  await assert.rejects(c.deleteRange({ all: true, start: undefined }), TypeError);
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

type Case = { name: string; args: readonly unknown[]; invoke(args: readonly unknown[]): Invoke };
const CASES: Case[] = [
  ...CLIENT_CALLS.map(([name, args]): Case => {
    return { name, args, invoke: (given) => (c, options) => call(c, name, given, options) };
  }),
  ...TX_CALLS.map(([name, args]): Case => {
    const invoke =
      (given: readonly unknown[]): Invoke =>
      (c, options) =>
        c.transact((tx) => call(tx, name, given, options));
    return { name: `tx.${name}`, args, invoke };
  }),
];

test("each argument that is missing or mistyped fails", async (t) => {
  const observe = await newObserver(t);
  // A TTL of null is none, and a request needs no parameters and no body.
  const valid = ["setTtl 1 null", "request 2 undefined", "request 3 undefined", "request 3 null"];
  for (const { name, args, invoke } of CASES) {
    for (const index of args.keys()) {
      for (const value of [undefined, ...MISTYPED]) {
        const label = `${name} ${index} ${inspect(value)}`;
        // A map is an iterable of no keys.
        if (valid.includes(label) || (name.endsWith("getMany") && value instanceof Map)) continue;
        const given = args.map((arg, i) => (i === index ? value : arg));
        assert.match(await observe(invoke(given), {}), REJECTED, label);
      }
    }
  }
});

test("each guard in a txn or a request that is undefined or mistyped fails", async (t) => {
  const observe = await newObserver(t);
  const job = { queue: "q", name: "n" };
  const ops: Op[] = [
    { put: { key: "k", text: "v", lease: "1" } },
    { increment: { key: "k", add: 1, min: 0, max: 9 } },
    { get: { key: "k" } },
    { delete: { start: "a", end: "b" } },
    { range: { prefix: "a" } },
    { range: { start: "a", end: "b" } },
    { push: { ...job, text: "v" } },
    { put_job: { ...job, text: "v" } },
    { cancel: job },
    { job_state: job },
    { ack: { queue: "q", id: "m" } },
  ];
  const compares: Compare[] = [
    ...["version", "mod_revision", "create_revision"].map((name) => ({ key: "k", op: ">", [name]: 1 }) as Compare),
    ...["lease", "text", "value", "value_base64"].map((name) => ({ key: "k", [name]: "1" }) as Compare),
    { start: "a", end: "b", none_newer: 1, count: 1 },
    { job: { ...job, state: "taken", has_next: false, mod_revision: 1 } },
  ];

  /** Yields a copy for each field, in which that has the value. */
  function* withEachField(object: object, value: unknown): Generator<object> {
    for (const [name, field] of Object.entries(object)) {
      yield { ...object, [name]: value };
      if (typeof field !== "object") continue;
      for (const changed of withEachField(field, value)) yield { ...object, [name]: changed };
    }
  }
  const check = async (item: object, send: (c: Client, item: never) => Promise<unknown>) => {
    assert.doesNotMatch(await observe((c) => send(c, item as never), {}), /TypeError/, inspect(item));
    for (const value of [undefined, () => {}, ...MISTYPED]) {
      for (const changed of withEachField(item, value)) {
        assert.match(await observe((c) => send(c, changed as never), {}), REJECTED, inspect(changed));
      }
    }
  };
  for (const op of ops) await check(op, (c, changed) => c.txn([changed]));
  for (const op of ops) await check(op, (c, changed) => c.txn([], { otherwise: [changed] }));
  for (const compare of compares) await check(compare, (c, changed) => c.txn([], { compares: [changed] }));
  await check({ lock: "l", token: 1 }, (c, changed) => c.txn([], { fences: [changed] }));
  await check({ key: "k", lease: "1", min: 0, fence: "l=1" }, (c, changed) => c.request("PUT", "keys", changed));
  assert.match(await observe((c) => c.txn([{ put: { key: "k", text: "", lease: "" } }]), {}), REJECTED);
});

test("a Unix time is not an age", async (t) => {
  const observe = await newObserver(t);
  for (const time of [Date.now(), Date.now() / 1000, String(Math.round(Date.now() / 1000))]) {
    assert.match(await observe((c) => c.get("k", { asOf: time }), {}), /not a Unix time/);
    assert.match(await observe((c) => c.watch("k", { since: time }).next(), {}), /not a Unix time/);
  }
});

test("a call keeps no buffer, array or object of its caller", async (t) => {
  const observe = await newObserver(t);
  const clone = (value: unknown) => (typeof value === "function" ? value : structuredClone(value));
  function overwrite(value: unknown): void {
    if (value instanceof Uint8Array) value.fill(0);
    else if (value instanceof Date) value.setTime(0);
    else if (typeof value === "object" && value !== null) {
      for (const [name, field] of Object.entries(value)) {
        overwrite(field);
        Reflect.set(value, name, null);
      }
    }
  }

  /** Overwrites the arguments as soon as the method has returned, while its promise is pending. */
  const reusing = (target: object, name: string) => ({
    [name](...args: unknown[]) {
      const copies = args.map(clone);
      const result = Reflect.get(target, name).apply(target, copies);
      overwrite(copies);
      return result;
    },
  });
  const check = async (name: string, kept: Invoke, reused: Invoke) => {
    const known = /: use ([\w, ]+)/.exec(await observe(kept, { typo: 1 }))?.[1]?.split(", ") ?? [];
    const copyable = known.filter((option) => option !== "signal" && option !== "onError");
    for (const options of [{}, ...copyable.map((option) => ({ [option]: OPTIONS[option] }))]) {
      assert.equal(await observe(reused, options), await observe(kept, options), `${name} ${inspect(options)}`);
    }
  };

  const binary = (args: readonly unknown[]) => args.map((arg) => (arg === VALUE ? new Uint8Array([1, 2]) : arg));
  const calls = [
    ...CLIENT_CALLS,
    ["txn", [[{ put: { key: "k", value: new Uint8Array([1, 2]) } }]]],
    ["request", ["PUT", "keys/k", { fence: ["l=1"] }, VALUE]],
    ["list", [{ start: "a", end: "b" }]],
    ["watch", [{ key: "k" }]],
  ] as const;
  for (const [name, args] of calls) {
    await check(
      name,
      (c, options) => call(c, name, binary(args), options),
      (c, options) => call(reusing(c, name), name, binary(args), options),
    );
  }
  for (const [name, args] of TX_CALLS) {
    await check(
      `tx.${name}`,
      (c, options) => c.transact((tx) => call(tx, name, binary(args), options)),
      (c, options) => c.transact((tx) => call(reusing(tx, name), name, binary(args), options)),
    );
  }
});
