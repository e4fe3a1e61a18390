// Tests named jobs, due times, and the reasons of dead letters.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import type { Job, MessageState } from "kvd";
import { client, text, until } from "./helpers.js";

const pop = async (queue: string) => (await client.pop(queue, 30)) ?? assert.fail(`${queue} is empty`);
const listed = async (queue: string, state: MessageState, field: "text" | "name" | "due" | "reason") =>
  (await client.messages(queue, state)).messages.map((message) => message[field]);

describe("jobs", { concurrency: 4, timeout: 240_000 }, () => {
  test("a name has one job at a time", async ({ name: queue }) => {
    const name = "a/b?c=d&é +%2F";
    assert.equal(await client.pushJob(queue, name, "first", { delay: "1h" }), true);
    assert.equal(await client.pushJob(queue, name, "second"), false);
    assert.deepEqual(await listed(queue, "delayed", "name"), [name]);
    assert.equal(await client.replaceJob(queue, name, "third"), true);

    const job = await pop(queue);
    assert.deepEqual([job.text, await client.jobState(queue, name)], ["third", "taken"]);
    assert.equal(await client.cancelJob(queue, name), false);
    assert.equal(await client.replaceJob(queue, name, "fourth"), false);

    const pushed = await client.transact((tx) => {
      tx.ack(queue, job);
      return tx.pushJob(queue, name, "fifth");
    });
    assert.equal(pushed.value, true);
    assert.equal(await client.cancelJob(queue, name), true);
    assert.equal(await client.jobState(queue, name), "none");
  });

  test("a transaction sees its own jobs", async ({ name }) => {
    const results = await client.transact(async (tx) => {
      const cancel = async () => ({ value: await tx.cancelJob(name, "a") });
      tx.put(name, "");
      return [
        await cancel(),
        tx.pushJob(name, "a", "1"),
        tx.pushJob(name, "a", "2"),
        await cancel(),
        await cancel(),
        tx.replaceJob(name, "a", "3"),
        tx.increment(`${name}n`, 7),
      ];
    });
    const values = results.map(({ value }) => value);
    assert.deepEqual(values, [false, true, false, true, false, true, 7]);
    assert.deepEqual(await listed(name, "waiting", "text"), ["3"]);
  });

  test("a cancel sees an ack", async ({ name }) => {
    await client.pushJob(name, "a", "");
    const job = await pop(name);
    await client.pushJob(name, "b", "");
    await pop(name);

    const canceled = await client.transact(async (tx) => {
      tx.pushJob(name, "a", "ignored");
      tx.ack(name, job);
      const first = await tx.cancelJob(name, "a");
      tx.pushJob(name, "a", "");
      tx.pushJob(name, "b", "");
      return [first, await tx.cancelJob(name, "a"), await tx.cancelJob(name, "b")];
    });
    assert.deepEqual(canceled, [false, true, false]);
    assert.deepEqual([await client.jobState(name, "a"), await client.jobState(name, "b")], ["none", "taken"]);
  });

  test("a pop wins before the commit of a cancel", async ({ name }) => {
    const seen: boolean[] = [];
    await client.pushJob(name, "a", "");
    await client.transact(async (tx) => {
      seen.push(await tx.cancelJob(name, "a"));
      if (!seen.at(-1)) return;
      tx.put(name, "paid");
      await pop(name);
    });
    assert.deepEqual([seen, await text(name)], [[true, false], undefined]);
  });

  test("a job is due at a time", async ({ name }) => {
    const at = new Date(Date.now() + 3_600_000);
    await client.push(name, "later", { at });
    await client.transact((tx) => tx.push(name, "later", { at }));
    await client.txn([{ push: { queue: name, text: "later", at } }]);
    await client.push(name, "now", { at: new Date(0) });

    assert.equal((await pop(name)).text, "now");
    const isOnTime = (due = "") => Math.abs(Date.parse(due) - at.getTime()) < 2000;
    assert.deepEqual((await listed(name, "delayed", "due")).map(isOnTime), [true, true, true]);
  });

  test("mistaken jobs are rejected", async ({ name }) => {
    const mistakes = [
      () => client.push(name, "", { at: Date.now() as never }),
      () => client.push(name, "", { at: new Date(), delay: 1 }),
      () => client.txn([{ push: { queue: name, text: "", at: new Date(NaN) } }]),
      () => client.pushJob(name, "", ""),
      () => client.pushJob(name, undefined as never, ""),
      () => client.transact((tx) => void tx.cancelJob(name, "not awaited").then(() => {})),
    ];
    for (const mistake of mistakes) await assert.rejects(mistake, TypeError);
  });

  test("a long reason ends with a whole character", async ({ name }) => {
    await client.push(name, "");
    await client.nack(name, await pop(name), { maxAttempts: 1, reason: `x${"é".repeat(5_000_000)}` });
    assert.deepEqual(await listed(name, "dead", "reason"), [`x${"é".repeat(511)}`]);
  });

  test("a worker supplies the reason, whatever is thrown", async ({ name }) => {
    const thrown: Record<string, unknown> = {
      "RangeError: <declined>": new RangeError("<declined>"),
      "{ code: 7 }": { code: 7 },
      "the handler threw a value that cannot be printed": Object.assign(new Error(), { message: Symbol() }),
    };
    for (const reason of Object.keys(thrown)) await client.push(name, reason);

    const stop = new AbortController();
    const fail = (job: Job) => Promise.reject(thrown[job.text ?? ""]);
    const worker = client.work(name, fail, { maxAttempts: 1, signal: stop.signal, onError() {} });
    await until(async () => (await client.depth(name)).dead === 3);
    stop.abort();
    await worker;
    assert.deepEqual(await listed(name, "dead", "reason"), await listed(name, "dead", "text"));
  });
});
