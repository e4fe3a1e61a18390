// With slow handlers, concurrent producers and no failure, each recipe for jobs has each side effect once.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import type { Job, Transaction, WorkOptions } from "kvd";
import { expireOrder, payOrder, placeOrder } from "../recipes/checkout.js";
import { runParts, startBatch } from "../recipes/fanin.js";
import { runInOrder, submit } from "../recipes/ordered.js";
import { runReconciler, setSpec } from "../recipes/reconciler.js";
import { runRecurring } from "../recipes/recurring.js";
import { awaitResult, runTasks } from "../recipes/result.js";
import { sendEmails } from "../recipes/throttle.js";
import { runJobs } from "../recipes/worker.js";
import { client, text, until } from "./helpers.js";

type Perform = (item: string) => Promise<string>;

const PRODUCERS = ["a", "b", "c"];
const NUMBERS = ["0", "1", "2", "3"];
const ITEMS = PRODUCERS.flatMap((producer) => NUMBERS.map((number) => producer + number));

/** Runs two workers and three producers until the queue is empty. Each producer passes its items in order. */
async function exercise(
  queue: string,
  work: (perform: Perform, options: WorkOptions) => Promise<void>,
  produce: (item: string, number: string) => Promise<unknown>,
): Promise<string[]> {
  const effects: string[] = [];
  const perform = (item: string) => sleep(100, effects.push(item)).then(() => item.toUpperCase());
  const stop = new AbortController();
  const workers = [0, 1].map(() => work(perform, { signal: stop.signal }));
  try {
    const producers = PRODUCERS.map(async (producer) => {
      for (const number of NUMBERS) await produce(producer + number, number).then(() => sleep(50));
    });
    await Promise.all(producers);
    await until(() => client.depth(queue).then(({ waiting, delayed, taken }) => waiting + delayed + taken === 0));
  } finally {
    stop.abort();
    await Promise.all(workers);
  }
  return effects;
}

describe("recipes", { concurrency: 8, timeout: 240_000 }, () => {
  test("ordered", async () => {
    const record = (tx: Transaction) => void tx.increment("app/tasks");
    const effects = await exercise(
      "customers",
      (perform, options) => runInOrder(client, { perform: (_, task) => perform(task), record }, options),
      (item) => submit(client, "acme", item),
    );
    const byProducer = effects.sort((a, b) => a.charCodeAt(0) - b.charCodeAt(0));
    assert.deepEqual([byProducer, await text("app/tasks")], [ITEMS, "12"]);
  });

  test("worker", async (t) => {
    const steps = (perform: Perform) => ({ perform: (job: Job) => perform(job.text ?? "").then(() => {}), done() {} });
    const effects = await exercise(
      t.name,
      (perform, options) => runJobs(client, t.name, steps(perform), options),
      (item) => client.push(t.name, item),
    );
    const counts = await Promise.all(ITEMS.map((item) => text(`app/done/${item}`)));
    assert.deepEqual([effects.sort(), new Set(counts)], [ITEMS, new Set(["1"])]);
  });

  test("throttle", async () => {
    const effects = await exercise(
      "emails",
      (perform, options) => sendEmails(client, perform, options),
      (item) => client.push("emails", item),
    );
    assert.deepEqual(effects.sort(), ITEMS);
  });

  test("fan-in", async () => {
    const partsOf = (number: string) => PRODUCERS.map((producer) => producer + number);
    const effects = await exercise(
      "parts",
      (perform, options) => runParts(client, perform, options),
      (_, number) => startBatch(client, number, partsOf(number)),
    );
    assert.deepEqual([effects.sort(), (await client.depth("merges")).waiting], [ITEMS, 4]);
  });

  test("result", async () => {
    const effects = await exercise(
      "tasks",
      (perform, options) => runTasks(client, perform, options),
      async (_, number) => assert.equal(await awaitResult(client, number, `x${number}`, 60), `X${number}`),
    );
    assert.deepEqual(effects, ["x0", "x1", "x2", "x3"]);
  });

  test("reconciler", async () => {
    const effects = await exercise(
      "objects",
      (perform, options) => runReconciler(client, (_, spec) => perform(spec).then(() => {}), options),
      (item) => setSpec(client, "web", item),
    );
    assert.deepEqual([new Set(effects).size, effects.at(-1)], [effects.length, await text("app/specs/web")]);
  });

  test("recurring", async () => {
    let ticks = 0;
    const schedule = (perform: Perform) => ({
      queue: "ticks",
      period: 1,
      run: (_: Transaction, due: number) => perform(String(due)).then(() => ticks++),
    });
    const effects = await exercise(
      "no queue",
      (perform, options) => runRecurring(client, schedule(perform), options),
      () => until(() => ticks >= 3),
    );
    assert.equal(new Set(effects).size, effects.length);
  });

  test("checkout", async () => {
    const unpaid: string[] = [];
    const expire = (perform: Perform) => (job: Job) => perform(job.name ?? "").then(() => expireOrder(client, job));
    await client.put("app/stock/tea", "12");
    const effects = await exercise(
      "timeouts",
      (perform, options) => client.work("timeouts", expire(perform), options),
      async (order) => {
        await placeOrder(client, order, "tea", 0);
        if (!(await payOrder(client, order))) unpaid.push(order);
      },
    );
    assert.deepEqual([effects.sort(), await text("app/stock/tea")], [unpaid.sort(), String(unpaid.length)]);
  });
});
