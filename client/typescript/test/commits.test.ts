// Concurrent transactions share the request for their commits, and stay independent.

import assert from "node:assert/strict";
import type { ServerResponse } from "node:http";
import { text as readBody } from "node:stream/consumers";
import { type TestContext, test } from "node:test";
import { Client } from "kvd";
import { aborts, client, fails, KEYS_PATH, startMock, startProxy, text } from "./helpers.js";

const BATCH_PATH = "/v1/txn-batch";
const COMMITTED = { succeeded: true, results: [{ put: {} }] };

type Entry = { body: string; idempotency_key: string };

function line(index: number, status = 200, body: object = COMMITTED): string {
  return `${JSON.stringify({ index, status, body: JSON.stringify(body), next_idempotency_key: `next-${index}` })}\n`;
}

/** Gives a client a key for each of its next writes, so that these begin in one turn. It puts them all under a name. */
async function stockKeys(c: Client, name: string, count: number): Promise<void> {
  await Promise.all(Array.from({ length: count }, () => c.put(name, "")));
}

/** Starts a mock that commits every transaction that arrives alone, and returns a client with `count` keys. */
async function startNode(t: TestContext, count: number, serve: (entries: Entry[], res: ServerResponse) => unknown) {
  const batches: Entry[][] = [];
  const alone: (Entry & { isRetry: boolean })[] = [];
  let keys = 0;
  const node = await startMock(
    t,
    async (req, res, url) => {
      const body = await readBody(req);
      if (url.pathname === KEYS_PATH) return res.end('{"key": "first"}');
      if (req.method === "PUT") return res.writeHead(200, { "Next-Idempotency-Key": `key-${keys++}` }).end("{}");
      if (url.pathname === BATCH_PATH) return serve(batches[batches.push(JSON.parse(body).txns) - 1] ?? [], res);
      const key = String(req.headers["idempotency-key"]);
      alone.push({ body, idempotency_key: key, isRetry: "idempotency-retry" in req.headers });
      return res.end(JSON.stringify(COMMITTED));
    },
    { hidesKeys: false },
  );
  const c = new Client([node.url]);
  await stockKeys(c, "stock", count);
  const put = (key: string, value = "", signal?: AbortSignal) => c.transact((tx) => tx.put(key, value), { signal });
  return { batches, alone, put };
}

const commitAll = (entries: Entry[], res: ServerResponse) => res.end(entries.map((_, i) => line(i)).join(""));

test("a commit without a response is retried alone, with its key", async (t) => {
  const unavailable = JSON.stringify({ index: 0, status: 503, body: '{"error": {"reason": "unavailable"}}' });
  const node = await startNode(t, 4, (_, res) => res.end(`${line(1)}${unavailable}\n${line(2).slice(0, -9)}`));
  await Promise.all([..."abcd"].map((key) => node.put(key)));

  const [batch = []] = node.batches;
  assert.equal(new Set(batch.map((entry) => entry.idempotency_key)).size, 4);
  const retries = node.alone.sort((a, b) => a.body.localeCompare(b.body));
  assert.deepEqual(
    retries,
    [0, 2, 3].map((i) => ({ ...batch[i], isRetry: true })),
  );
});

test("a slow commit delays no other, and the next batch uses the offered keys", async (t) => {
  const held: ServerResponse[] = [];
  const node = await startNode(t, 3, (entries, res) => {
    if (held.push(res) > 1) commitAll(entries, res);
    else res.write(line(1) + line(2));
  });
  const slow = node.put("a");
  await Promise.all([node.put("b"), node.put("c")]);
  await Promise.all([node.put("d"), node.put("e")]);
  held[0]?.end(line(0));
  await slow;
  assert.deepEqual(node.batches[1]?.map((entry) => entry.idempotency_key).sort(), ["next-1", "next-2"]);
  assert.deepEqual(node.alone, []);
});

test("an abort ends only its own commit", async (t) => {
  const abort = new AbortController();
  let finish = () => {};
  const node = await startNode(t, 2, (entries, res) => {
    finish = () => commitAll(entries, res);
    abort.abort();
  });
  const [aborted, other] = [node.put("a", "", abort.signal), node.put("b")];
  await aborts(aborted);
  finish();
  await other;
  assert.deepEqual(node.alone, []);
});

test("a node without batches gets each commit alone", async (t) => {
  const node = await startNode(t, 2, (_, res) => res.writeHead(404).end('{"error": {"reason": "not_found"}}'));
  await Promise.all([node.put("a"), node.put("b")]);
  assert.deepEqual(
    node.alone.map(({ isRetry }) => isRetry),
    [false, false],
  );
});

test("a batch is limited in commits and in bytes", async (t) => {
  // On a slow host, a key would age, or a retry would take one from the stock.
  const [monotonic, wall] = [performance.now(), Date.now()];
  t.mock.method(performance, "now", () => monotonic);
  t.mock.method(Date, "now", () => wall);

  for (const [count, bytes, sizes] of [
    [130, 0, [128, 2]],
    [5, 20_000, [2, 2]],
  ] as const) {
    const node = await startNode(t, count, commitAll);
    await Promise.all(Array.from({ length: count }, (_, i) => node.put(String(i), "x".repeat(bytes))));
    assert.deepEqual(node.batches.map(({ length }) => length).sort(), sizes);
    assert.equal(node.alone.length, count - sizes[0] - sizes[1]);
  }
});

test("each commit has its own outcome and fences", async (t) => {
  const { only, requests } = await startProxy(t);
  await client.push(t.name, "job");
  const job = (await client.pop(t.name, { wait: 30 })) ?? assert.fail("the queue is empty");
  const lock = await client.lock(t.name, { ttl: 60 });
  await client.unlock(lock);
  await stockKeys(only, `${t.name}/stock`, 4);

  const ack = () =>
    only.transact((tx) => {
      tx.increment(`${t.name}/done`);
      tx.ack(t.name, job);
    });
  const [acks] = await Promise.all([
    Promise.allSettled([ack(), ack()]),
    fails(
      only.transact((tx) => void tx.increment(`${t.name}/empty`, -1, { min: 0 })),
      "out_of_bounds",
    ),
    fails(
      only.fenced(lock, () => only.transact((tx) => tx.put(`${t.name}/fenced`, ""))),
      "fenced",
    ),
  ]);
  assert.deepEqual(acks.map((ack) => (ack.status === "rejected" ? ack.reason.reason : "ok")).sort(), [
    "not_taken",
    "ok",
  ]);
  assert.deepEqual([await text(`${t.name}/done`), await text(`${t.name}/fenced`)], ["1", undefined]);
  assert.equal(requests.filter(({ pathname }) => pathname === BATCH_PATH).length, 1);
});
