// Each write has an idempotency key of its own, which a node has issued.

import assert from "node:assert/strict";
import type { ServerResponse } from "node:http";
import { type TestContext, test } from "node:test";
import { Client, type Lock, type Message } from "kvd";
import { aborts, fails, KEYS_PATH, startMock } from "./helpers.js";

const RESULT = { revision: 1, lock: "l", token: 1, lease: "1", id: "1", value: "" };

type Step = (res: ServerResponse) => unknown;
const reply =
  (body: object, status = 200, nextKey?: string): Step =>
  (res) =>
    res.writeHead(status, nextKey ? { "Next-Idempotency-Key": nextKey } : {}).end(JSON.stringify(body));
const failure = (status: number, reason: string, nextKey?: string) => reply({ error: { reason } }, status, nextKey);
const truncated =
  (status: number): Step =>
  (res) =>
    res.writeHead(status, { "Next-Idempotency-Key": "offered" }).end("{");
const drop: Step = (res) => res.destroy();
const INVALID = failure(422, "idempotency_key_invalid");

/** The node issues the keys a, b and so on, and appends "+" for the next key. Its script overrides responses. */
async function start(t: TestContext) {
  const script: Step[] = [];
  const log: string[] = [];
  let issued = 0;
  const node = await startMock(
    t,
    ({ headers }, res, { pathname }) => {
      const key = headers["idempotency-key"] ?? (pathname === KEYS_PATH ? "?" : "-");
      log.push(`${key}${headers["idempotency-retry"] === "1" ? "!" : ""}`);
      if (headers.authorization !== "Bearer secret") return failure(401, "no_token")(res);
      const step = script.shift();
      if (step) return step(res);
      return (key === "?" ? reply({ key: String.fromCharCode(97 + issued++) }) : reply(RESULT, 200, `${key}+`))(res);
    },
    { hidesKeys: false },
  );

  const outages: unknown[] = [];
  const connect = (...urls: string[]) =>
    new Client(urls, { token: "secret", randomize: false, onOutage: (error) => outages.push(error) });
  const c = connect(node.url);
  const put = () => c.put("k", "");
  /** Returns the keys since the last call. "?" is a request for a key, "-" has none, and "!" marks a resend. */
  const sent = () => log.splice(0).join(" ");
  const warmUp = async () => {
    await put();
    assert.equal(sent(), "? a");
  };
  const stackTwoKeys = async () => {
    await warmUp();
    script.push((res) => put().then(() => reply(RESULT, 200, "top")(res)));
    await put();
    assert.equal(sent(), "a+ ? b");
  };
  return { url: node.url, script, outages, connect, c, put, sent, warmUp, stackTwoKeys };
}

/** Returns the offsets of both clocks. */
function mockClocks(t: TestContext) {
  const offsets = { monotonic: 0, wall: 0 };
  const [monotonic, wall] = [performance.now.bind(performance), Date.now];
  t.mock.method(performance, "now", () => monotonic() + offsets.monotonic);
  t.mock.method(Date, "now", () => wall() + offsets.wall);
  return offsets;
}

test("each response supplies the next key", async (t) => {
  const { c, put, script, sent } = await start(t);
  await put();
  await put();
  script.push(failure(409, "locked", "x"), reply({}, 204, "y"));
  await fails(c.lock("l"), "locked");
  assert.equal(await c.pop("q"), undefined);
  await put();
  assert.equal(sent(), "? a a+ a++ x y");
});

test("only a complete and final response supplies a key", async (t) => {
  const { put, script, sent, warmUp } = await start(t);
  await warmUp();
  script.push(failure(503, "unavailable", "x"), truncated(200), drop, failure(500, "internal", "y"));
  await fails(put(), "outcome_unknown");
  await put();
  script.push(truncated(409));
  await fails(put(), "http");
  await put();
  assert.equal(sent(), "a+ a+! a+! a+! ? b b+ ? c");
});

test("a key ages on either clock, also while its response is unread", async (t) => {
  const { put, script, sent, warmUp } = await start(t);
  const offsets = mockClocks(t);
  await warmUp();
  offsets.monotonic += 10_000;
  await put();
  offsets.wall += 10_000;
  await put();
  offsets.wall -= 60_000;
  await put();
  assert.equal(sent(), "? b ? c ? d");

  const freeze: Step = (res) => {
    offsets.wall += 10_000;
    reply({ key: "old" }, 200, "old")(res);
  };
  script.push(freeze, freeze);
  await put();
  await put();
  assert.equal(sent(), "d+ ? ? e");
});

test("repeatable requests use no key", async (t) => {
  const { c, put, sent, warmUp } = await start(t);
  await c.renew(RESULT as unknown as Lock);
  assert.equal(sent(), "-");
  await warmUp();
  await c.renewLease("1");
  await c.renewMessage("q", RESULT as unknown as Message);
  await put();
  assert.equal(sent(), "- - a+");
});

test("an old cluster gets no write", async (t) => {
  const { c, script, sent } = await start(t);
  for (const response of [failure(404, "not_found"), failure(409, "refused"), reply({})]) {
    script.push(response);
    await fails(c.delete("k"), "unsupported");
    assert.equal(sent(), "?");
  }
});

test("a denied request for a key fails the call", async (t) => {
  const { put, script, sent } = await start(t);
  script.push(drop, failure(401, "unauthenticated"), failure(403, "denied"));
  await fails(put(), "unauthenticated");
  await fails(put(), "denied");
  assert.equal(sent(), "? ? ?");
});

test("a failed request for a key has sent nothing", async (t) => {
  const { url, connect, sent } = await start(t);
  const broken = await startMock(t, (_, res) => drop(res), { hidesKeys: false });
  const busy = await startMock(t, (_, res) => failure(503, "unavailable")(res), { hidesKeys: false });
  await connect(broken.url, busy.url, url).put("k", "");
  assert.deepEqual([broken.requests.length, busy.requests.length, sent()], [1, 1, "? a"]);
  await fails(connect(broken.url, busy.url).put("k", "", { timeout: 1 }), "unavailable");
  assert.ok(busy.requests.length < 20, "no backoff");
});

test("a wait reports that it gets no key", async (t) => {
  const { c, script, sent, outages } = await start(t);
  script.push(failure(503, "unavailable"), failure(503, "unavailable"));
  assert.ok(await c.pop("q", Infinity));
  assert.deepEqual([outages.length, sent()], [1, "? ? ? a"]);
});

test("an invalid key is replaced once", async (t) => {
  const { put, script, sent, stackTwoKeys } = await start(t);
  await stackTwoKeys();
  script.push(INVALID, reply({ key: "new" }), reply(RESULT));
  await put();
  script.push(reply({ key: "x" }), INVALID, reply({ key: "y" }), INVALID);
  await fails(put(), "idempotency_key_invalid");
  assert.equal(sent(), "top ? new ? x ? y");
});

test("an invalid key in a resend leaves the outcome unknown", async (t) => {
  const { put, script, sent, stackTwoKeys } = await start(t);
  await stackTwoKeys();
  script.push(drop, INVALID);
  await fails(put(), "outcome_unknown");
  await put();
  assert.equal(sent(), "top top! ? c");
});

test("an expired request drops all keys, and does not end a wait", async (t) => {
  const { c, put, script, sent, stackTwoKeys } = await start(t);
  await stackTwoKeys();
  script.push(failure(409, "request_expired", "offered"));
  await fails(put(), "request_expired");
  await put();
  script.push(drop, failure(409, "request_expired"));
  assert.ok(await c.pop("q", Infinity));
  assert.equal(sent(), "top ? c c+ c+! ? d");
});

test("a wait gives up a key that no node accepts", async (t) => {
  const { c, script, sent } = await start(t);
  const now = performance.now.bind(performance);
  let offset = 0;
  t.mock.method(performance, "now", () => now() + offset);
  const failsAfter = (ms: number, reason: string) => (res: ServerResponse) => {
    offset += ms;
    failure(503, reason)(res);
  };
  const [ahead, outage] = [failsAfter(0, "idempotency_key_ahead"), failsAfter(600_000, "unavailable")];
  for (const wait of [() => c.pop("q", Infinity), () => c.lock("l", { wait: Infinity })]) {
    script.push(reply({ key: "x" }), ahead, outage, ahead, reply({ key: "y" }), reply(RESULT));
    assert.ok(await wait());
    assert.equal(sent(), "? x x! x! ? y");
  }
});

test("a canceled wait is resent only if it is pending", async (t) => {
  const { c, put, script, sent, warmUp } = await start(t);
  const cancelLock = (step: (res: ServerResponse, cancel: () => void) => unknown) => {
    const stop = new AbortController();
    script.push((res) => step(res, () => stop.abort()));
    return aborts(c.lock("l", { wait: 60, signal: stop.signal }));
  };
  await cancelLock((_, cancel) => cancel());
  assert.equal(sent(), "?");

  await warmUp();
  await cancelLock((_, cancel) => cancel());
  assert.equal(sent(), "a+ a+! a++");

  // The cancellation comes just after the client has read the whole response.
  await cancelLock((res, cancel) => {
    const { parse } = JSON;
    t.mock.method(JSON, "parse", (text: string) => {
      cancel();
      return parse(text);
    });
    failure(409, "locked", "offered")(res);
  });
  await put();
  assert.equal(sent(), "a+++ offered");
});

test("concurrent writes never share a key", async (t) => {
  const { put, sent } = await start(t);
  const write = async () => {
    for (let i = 0; i < 10; i++) await put();
  };
  await Promise.all(Array.from({ length: 8 }, write));
  const keys = sent()
    .split(" ")
    .filter((key) => key !== "?");
  assert.deepEqual([keys.length, new Set(keys).size], [80, 80]);
  assert.equal(keys.filter((key) => !key.endsWith("+")).length, 8);
});
