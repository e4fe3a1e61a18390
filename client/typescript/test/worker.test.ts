// Tests workers against real nodes. batches.test.ts checks their requests.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { bytes, GiveUp, type Job, Snooze } from "kvd";
import { client, ENDPOINTS, fails, startProgram, text, until } from "./helpers.js";
import { newManualHandler, startWorker } from "./workerhelpers.js";

const numbers = (count: number) => Array.from({ length: count }, (_, i) => String(i));
const pushAll = (queue: string, texts: string[]) => client.txn(texts.map((text) => ({ push: { queue, text } })));
const dead = async (queue: string) => (await client.messages(queue, "dead")).messages;
const drained = (queue: string) =>
  until(() => client.depth(queue).then(({ waiting, delayed, taken }) => waiting + delayed + taken === 0));

describe("worker", { concurrency: 4, timeout: 240_000 }, () => {
  for (const concurrency of [1, 20]) {
    test(`${concurrency} handlers start each job once, and in order`, async (t) => {
      const texts = numbers(20 * concurrency);
      await pushAll(t.name, texts);
      const started: unknown[] = [];
      let [running, most] = [0, 0];
      const handler = async (job: Job) => {
        started.push(job.text);
        most = Math.max(most, ++running);
        await sleep(Number(job.text) % 7);
        running--;
      };
      const worker = startWorker(t, client, handler, { concurrency });
      await drained(t.name);
      await worker.stop();
      assert.deepEqual([started, most, worker.errors], [texts, concurrency, []]);
    });
  }

  test("busy handlers keep their jobs beyond the visibility timeout, and take no others", async (t) => {
    await pushAll(t.name, numbers(5));
    const handler = newManualHandler();
    const worker = startWorker(t, client, handler.handle, { concurrency: 3, visibility: 6 });
    await handler.started("2");
    await sleep(8000);
    assert.deepEqual([(await client.depth(t.name)).taken, (await client.pop(t.name))?.text], [3, "3"]);
    const stopped = worker.stop();
    for (const { resolve } of handler.runs.values()) resolve();
    await stopped;
    assert.deepEqual([await client.purge(t.name), worker.errors], [2, []]);
  });

  test("a job has its payload in all forms, also in a copy", async (t) => {
    const values = [Buffer.from("é"), Buffer.of(0xff), Buffer.of()];
    for (const value of values) await client.push(t.name, value);
    const seen: Job[] = [];
    const worker = startWorker(t, client, (job) => seen.push({ ...job }), { concurrency: 3 });
    await drained(t.name);
    await worker.stop();
    assert.deepEqual(
      seen.map((job) => [job.text, job.value, bytes(job), job.signal.aborted]),
      values.map((value, i) => [["é", undefined, ""][i], value, value, false]),
    );
  });

  test("a failing job is retried, and becomes a dead letter", async (t) => {
    await pushAll(t.name, ["poison", "good"]);
    const attempts: unknown[] = [];
    const worker = startWorker(t, client, (job) => assert.equal(job.text, "good"), {
      maxAttempts: 3,
      maxBackoff: 1,
      onError: (_, message) => attempts.push(message?.attempts),
    });
    await drained(t.name);
    await worker.stop();
    assert.deepEqual([attempts, (await dead(t.name)).map(({ text }) => text)], [[1, 2, 3], ["poison"]]);
  });

  test("a snooze uses no attempt, and giving up uses all", async (t) => {
    await client.push(t.name, "");
    const attempts: number[] = [];
    const handler = (job: Job) => Promise.reject(attempts.push(job.attempts) < 3 ? new Snooze(1) : new GiveUp("410"));
    const worker = startWorker(t, client, handler, { maxAttempts: 2 });
    await drained(t.name);
    await worker.stop();
    assert.deepEqual([attempts, (await dead(t.name))[0]?.reason], [[1, 1, 1], "GiveUp: 410"]);
  });

  test("a reason has all that its error wraps", async (t) => {
    const cycle = new Error("a");
    cycle.cause = new Error("b", { cause: cycle });
    const endless = (): Error => Object.defineProperty(new Error("é"), "cause", { get: endless });
    const group = new AggregateError([new RangeError("x", { cause: { code: 7 } }), "y"], "all");
    const suppressing = Object.assign(new Error("both"), { error: "close", suppressed: "write" });
    const thrown: [unknown, string][] = [
      [cycle, "Error: a; caused by Error: b"],
      [group, "AggregateError: all; caused by RangeError: x; caused by y; caused by { code: 7 }"],
      [suppressing, "Error: both; caused by close; caused by write"],
      [endless(), Buffer.from("Error: é; caused by ".repeat(60)).toString("utf8", 0, 1024)],
      [undefined, "undefined"],
    ];
    await pushAll(t.name, numbers(thrown.length));
    const worker = startWorker(t, client, (job) => Promise.reject(thrown[Number(job.text)]?.[0]), { maxAttempts: 1 });
    await drained(t.name);
    await worker.stop();
    const reasons = new Map((await dead(t.name)).map(({ text, reason }) => [text, reason]));
    assert.deepEqual(reasons, new Map(thrown.map(([, reason], i) => [String(i), reason])));
  });

  test("a handler beyond its time limit keeps its slot, but cannot acknowledge or block a stop", async (t) => {
    await pushAll(t.name, ["hung", "next"]);
    const handler = newManualHandler();
    const worker = startWorker(t, client, handler.handle, { timeout: 0.2, maxAttempts: 1, grace: Infinity });
    const { job, resolve } = await handler.started("hung");
    await until(async () => (await dead(t.name)).length === 1);
    assert.equal((await dead(t.name))[0]?.reason, "KvdError: time_limit: the handler has run for more than 0.2s");
    assert.deepEqual([job.signal.reason, job.lost, handler.runs.size], [worker.errors[0], true, 1]);
    await fails(client.ack(t.name, job), "time_limit");
    await fails(
      client.transact((tx) => tx.ack(t.name, job)),
      "time_limit",
    );

    resolve();
    await handler.started("next");
    await worker.stop();
  });

  test("a transaction does not commit an ack from before the time limit", async (t) => {
    await client.push(t.name, "");
    let commit: Promise<void> | undefined;
    const handler = (job: Job) => {
      commit = client.transact(async (tx) => {
        tx.put(t.name, "");
        tx.ack(t.name, job);
        await new Promise((resolve) => job.signal.addEventListener("abort", resolve));
      });
      return commit;
    };
    const worker = startWorker(t, client, handler, { timeout: 0.2, maxAttempts: 1 });
    await drained(t.name);
    await worker.stop();
    await fails(commit ?? assert.fail(), "time_limit");
    assert.equal(await text(t.name), undefined);
  });

  test("after the grace, a hung job is aborted and keeps its attempt", async (t) => {
    await client.push(t.name, "hung");
    const handler = newManualHandler();
    const worker = startWorker(t, client, handler.handle, { grace: 0.2, maxAttempts: 1 });
    const { job } = await handler.started("hung");
    const stopped = worker.stop();
    assert.equal(job.signal.aborted, false);
    await stopped;
    assert.deepEqual([job.signal.reason.reason, (await client.pop(t.name))?.attempts], ["stopped", 1]);
  });

  test("without a grace, a stop aborts a running job, which keeps its attempt", async (t) => {
    await client.push(t.name, "running");
    const handler = newManualHandler();
    const worker = startWorker(t, client, handler.handle, { grace: 0, maxAttempts: 1 });
    const { job } = await handler.started("running");
    const began = performance.now();
    await worker.stop();
    assert.ok(performance.now() - began < 10_000); // allows for a busy host; the default grace is 20 s
    assert.deepEqual([job.signal.reason.reason, (await client.pop(t.name))?.attempts], ["stopped", 1]);
  });

  test("a handler that has settled its job is left alone", async (t) => {
    await client.push(t.name, "");
    let wasAborted: boolean | undefined;
    const handler = async (job: Job) => {
      await client.transact((tx) => tx.ack(t.name, job));
      await sleep(6000);
      wasAborted = job.lost || job.signal.aborted;
    };
    const worker = startWorker(t, client, handler, { visibility: 6 });
    await drained(t.name);
    await worker.stop();
    assert.deepEqual([wasAborted, worker.errors], [false, []]);
  });

  test("an error is printed with its queue, job and attempt, and a stopped worker lets its process exit", async (t) => {
    const pushId = await client.enqueue("printed", "");
    const code = `const stop = new AbortController();
      const handler = () => { setTimeout(() => stop.abort()); throw new Error("declined"); };
      await c.work("printed", handler, { signal: stop.signal, timeout: "1h", visibility: "1h", grace: "1h" });`;
    const program = startProgram(t, ENDPOINTS, code);
    assert.deepEqual(await program.exit, [0, null]);
    await until(() => program.stderr);
    assert.equal(
      program.stderr.split("\n")[0],
      `kvd: worker of queue "printed", job "${pushId}", attempt 1: Error: declined`,
    );
  });

  test("a job that ends its process is the only one to die", async (t) => {
    await pushAll(t.name, numbers(10));
    const code = `await c.work(${JSON.stringify(t.name)}, async ({ text }) => {
        await new Promise((resolve) => setTimeout(resolve, text === "3" ? 100 : 500));
        if (text === "3") process.exit(3);
      }, { concurrency: 10, visibility: 6, maxAttempts: 2 });`;
    for (let run = 0; run < 2; run++) assert.deepEqual(await startProgram(t, ENDPOINTS, code).exit, [3, null]);
    startProgram(t, ENDPOINTS, code);
    await drained(t.name);
    assert.deepEqual(
      (await dead(t.name)).map(({ text }) => text),
      ["3"],
    );
  });

  test("invalid options are rejected", async () => {
    const invalid = { concurrency: [0, 1.5, Infinity], timeout: [0, -1], grace: ["soon"], visibility: [0.5, Infinity] };
    for (const [name, values] of Object.entries(invalid)) {
      for (const value of values) {
        await assert.rejects(
          client.work("q", () => {}, { [name]: value }),
          new RegExp(`TypeError: ${name} is`),
        );
      }
    }
  });
});
