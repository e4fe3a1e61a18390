// Tests workers for a prefix against real nodes. feeds.test.ts checks their requests.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { GiveUp, type Job } from "kvd";
import { client, text, until } from "./helpers.js";
import { startWorker } from "./workerhelpers.js";

/** Each job has its queue as its text. */
async function pushEach(prefix: string, tenants: number, count: number): Promise<string[]> {
  const names = Array.from({ length: tenants }, (_, i) => `${prefix}/{${i}}`);
  await client.txn(names.flatMap((queue) => Array.from({ length: count }, () => ({ push: { queue, text: queue } }))));
  return names;
}

const drained = (prefix: string) => until(async () => (await client.queues({ prefix })).queues.length === 0);

describe("tenants", { concurrency: 2, timeout: 240_000 }, () => {
  test("each queue stays within its limit", async (t) => {
    const names = await pushEach(t.name, 8, 3);
    const seen: Job[] = [];
    let proceed = () => {};
    const gate = new Promise<void>((resolve) => (proceed = resolve));
    const handler = (job: Job) => {
      seen.push(job);
      return gate;
    };
    const worker = startWorker(t, client, handler, { asPrefix: true, maxInFlight: 2, concurrency: 30 });
    await until(() => seen.length >= 16);
    for (const name of names) assert.equal((await client.depth(name)).taken, 2);
    assert.equal(await client.pop(`${t.name}/{0}`, { maxInFlight: 2 }), undefined);
    await client.push(`${t.name}/later`, `${t.name}/later`);
    await until(() => seen.length === 17);

    proceed();
    await drained(t.name);
    await worker.stop();
    assert.deepEqual([seen.filter((job) => job.queue === job.text).length, worker.errors], [25, []]);
  });

  test("dead letters are acknowledged in a transaction", async (t) => {
    const names = await pushEach(t.name, 4, 1);
    const failing = startWorker(t, client, () => new GiveUp("declined"), { asPrefix: true, concurrency: 4 });
    const record = (job: Job) =>
      client.transact((tx) => {
        tx.put(String(job.text), job.queue);
        tx.ack(job.queue, job);
      });
    const reacting = startWorker(t, client, record, { asPrefix: true, dead: true });
    await drained(t.name);
    await Promise.all([failing.stop(), reacting.stop()]);
    for (const name of names) assert.equal(await text(name), `${name}/.dead`);
    assert.deepEqual(reacting.errors, []);
  });
});
