// Tests reads of jobs, and puts and cancels of running jobs in transactions.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import type { Transaction } from "kvd";
import { client, fails } from "./helpers.js";

const pop = async (queue: string) => (await client.pop(queue, 30)) ?? assert.fail(`${queue} is empty`);

async function put(queue: string, name: string, value: string): Promise<string> {
  return (await client.transact((tx) => ({ found: tx.putJob(queue, name, value) }))).found.value;
}

async function take(queue: string, name: string) {
  await client.pushJob(queue, name, "old");
  return pop(queue);
}

/** Returns the value that each run has read. */
async function reschedule(queue: string, meanwhile: () => Promise<unknown>) {
  const seen: (string | undefined)[] = [];
  await client.transact(async (tx) => {
    const job = await tx.getJob(queue, "a");
    if (job) tx.replaceJob(queue, "a", job.value, { priority: job.priority, delay: "1h" });
    if (seen.push(job?.text) === 1) await meanwhile();
  });
  return seen;
}

describe("jobs in transactions", { timeout: 240_000 }, () => {
  test("a put runs after a taken job", async ({ name }) => {
    assert.deepEqual([await put(name, "a", "1"), await put(name, "a", "2")], ["none", "pending"]);
    const job = await pop(name);
    assert.deepEqual([job.text, await put(name, "a", "3")], ["2", "taken"]);
    assert.equal(await client.transact(async (tx) => await tx.putJob(name, "a", "4")), "taken");
    await client.ack(name, job);
    assert.equal((await pop(name)).text, "4");
  });

  test("a running job is canceled with its next one", async ({ name }) => {
    const job = await take(name, "a");
    await put(name, "a", "next");
    const canceled = await client.transact((tx) =>
      Promise.all([false, true, true].map((running) => tx.cancelJob(name, "a", { running }))),
    );
    assert.deepEqual([canceled, await client.jobState(name, "a")], [[false, true, false], "none"]);
    await fails(client.ack(name, job), "not_taken");
  });

  test("the states follow puts and acks", async ({ name }) => {
    const names = [..."abcd"].map((job) => [name, job] as const);
    const jobs = [await take(name, "a"), await take(name, "b"), await take(name, "d")];
    await put(name, "d", "next");
    const after = await client.transact(async (tx) => {
      for (const job of "bc") tx.putJob(name, job, "");
      assert.deepEqual(await tx.jobStates(names), ["taken", "taken", "pending", "taken"]);
      for (const job of jobs) tx.ack(name, job);
      return tx.jobStates(names);
    });
    assert.deepEqual(after, ["none", "pending", "pending", "pending"]);
    assert.deepEqual(await Promise.all(names.map((job) => client.jobState(...job))), after);
  });

  test("the commit validates the next job after an ack", async ({ name }) => {
    const job = await take(name, "a");
    const pushed: boolean[] = [];
    await client.transact(async (tx) => {
      tx.ack(name, job);
      pushed.push(await tx.pushJob(name, "a", "again"));
      await put(name, "a", "next");
    });
    assert.deepEqual([pushed, (await pop(name)).text], [[true, false], "next"]);
  });

  test("rescheduling keeps a concurrent replacement", async ({ name }) => {
    await put(name, "a", "old");
    const seen = await reschedule(name, () => client.replaceJob(name, "a", "new", { priority: 3 }));
    const job = await client.getJob(name, "a");
    assert.deepEqual([seen, job?.text, job?.priority, Boolean(job?.due)], [["old", "new"], "new", 3, true]);
  });

  test("rescheduling revives no job", async ({ name }) => {
    await put(name, "a", "old");
    const seen = await reschedule(name, async () => client.ack(name, await pop(name)));
    assert.deepEqual([seen, await client.jobState(name, "a")], [["old", undefined], "none"]);
  });

  test("getJob fails after an operation on the job", async ({ name }) => {
    const job = await take(name, "a");
    for (const change of [(tx: Transaction) => tx.putJob(name, "a", ""), (tx: Transaction) => tx.ack(name, job)]) {
      const commit = client.transact((tx) => {
        change(tx);
        return tx.getJob(name, "a");
      });
      await assert.rejects(commit, { name: "TypeError", message: /call getJob before/ });
    }
    await client.ack(name, job);
    assert.equal(await client.jobState(name, "a"), "none");
  });
});
