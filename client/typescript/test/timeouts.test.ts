// Tests that a transaction that runs out of time names a key on which it has conflicted, or says that it was too slow.

import assert from "node:assert/strict";
import { describe, type TestContext, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Client, KvdError, type Transaction } from "kvd";
import { client, ENDPOINTS, startMock } from "./helpers.js";

/** Returns the error of a transaction whose commit fails, and whose latch never arrives. Its reads are real. */
async function conflict(t: TestContext, body: (tx: Transaction) => Promise<unknown>): Promise<KvdError> {
  const node = await startMock(t, async (req, res, { pathname, search }) => {
    if (pathname === "/v1/latches") return;
    if (pathname === "/v1/txn") return void res.end('{"succeeded":false}');
    const sent = req.method === "POST" ? Buffer.concat(await req.toArray()) : undefined;
    const options = { method: req.method, body: sent, headers: { Accept: "application/json" } };
    const response = await fetch(new URL(pathname + search, ENDPOINTS[0]), options);
    res.writeHead(response.status).end(await response.text());
  });
  const write = (tx: Transaction) => body(tx).then(() => tx.put("written", ""));
  const error = await new Client([node.url]).transact(write, { timeout: 5 }).catch((error: unknown) => error);
  assert.ok(error instanceof KvdError && error.reason === "conflict", String(error));
  return error;
}

describe("transactions that run out of time", { concurrency: 4, timeout: 240_000 }, () => {
  test("a conflict names a new key in a range", async (t) => {
    const error = await conflict(t, (tx) => tx.list(t.name).then(() => client.put(`${t.name}/new`, "")));
    assert.equal(error.key, `${t.name}/new`);
  });

  test("a conflict names the key that has changed, in a readable form", async (t) => {
    const key = `ключ\n\udcff${"я".repeat(99)}`;
    const error = await conflict(t, async (tx) => {
      await tx.get(t.name);
      await tx.get(key);
      await client.put(key, "");
    });
    await client.delete(key);
    assert.equal(error.key, key);
    assert.ok(error.message.includes(`on key "ключ\\n\\xff${"я".repeat(58)}...", `), error.message);
  });

  test("a conflict names a job", async (t) => {
    const error = await conflict(t, (tx) => tx.getJob(t.name, "j").then(() => client.pushJob(t.name, "j", "")));
    assert.match(error.message, /1 attempt conflicted .* of job "j"/);
  });

  test("a slow function is named as the cause, and an earlier conflict sets the reason", async (t) => {
    const node = await startMock(t, (_, res) => res.end('{"succeeded":false,"latch":"1"}'));
    let runs = 0;
    const slow = (tx: Transaction) => sleep(++runs === 1 ? 0 : 6000).then(() => tx.put("k", ""));
    await assert.rejects(
      new Client([node.url]).transact(slow, { timeout: 6 }),
      /conflict: the transaction was too slow: its function ran for [\d.]+ s, and the timeout is .* \(after 1 attempt/,
    );
    assert.equal(runs, 2);
  });

  test("a slow function without a conflict is unavailable", async () => {
    const slow = (tx: Transaction) => sleep(200).then(() => tx.put("k", ""));
    await assert.rejects(client.transact(slow, { timeout: 0.1 }), /unavailable: the transaction was too slow: /);
  });
});
