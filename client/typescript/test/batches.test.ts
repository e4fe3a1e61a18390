// Tests the requests of a worker against a scripted node. They run on a virtual clock.

import assert from "node:assert/strict";
import { hostname } from "node:os";
import { describe, test } from "node:test";
import { format } from "node:util";
import { GiveUp, Snooze, type WorkOptions } from "kvd";
import { fails } from "./helpers.js";
import { type Entry, newManualHandler, startScriptedNode, startWorker } from "./workerhelpers.js";

const ids = (count: number) => Array.from({ length: count }, (_, i) => String(i));
const throwing = (error: unknown) => () => Promise.reject(error);

describe("batches", { timeout: 240_000 }, () => {
  test("the defaults are one handler, 30 s and no limit on attempts", async (t) => {
    const node = await startScriptedNode(t);
    const worker = startWorker(t, node.client, () => {});
    const params = { count: "1", visibility: "30000ms", wait: "50000ms", worker: `${hostname()}:${process.pid}` };
    assert.deepEqual(Object.fromEntries((await node.pop()).params), params);
    await worker.stop();
  });

  test("a handler is free once its outcome is sent, and one settle is in flight", async (t) => {
    const node = await startScriptedNode(t);
    const handler = newManualHandler();
    const worker = startWorker(t, node.client, handler.handle, { concurrency: 3 });
    const first = await node.pop();
    first.deliver(["a", "b", "c"]);
    (await handler.started("a")).resolve();
    const [settle, second] = [await node.settle(), await node.pop()];
    assert.deepEqual([first.count, settle.outcomes, second.count], [3, ["ack a"], 1]);

    second.deliver(["d"]);
    (await handler.started("d")).resolve();
    (await handler.started("b")).reject(new Error("declined"));
    await node.clock.advance(300);
    assert.deepEqual([node.pops.length, node.settles.length], [0, 0]);

    settle.reply();
    assert.deepEqual([(await node.confirm()).outcomes, (await node.pop()).count], [["ack d", "fail b"], 2]);
    (await handler.started("c")).resolve();
    await node.confirm();
    await node.clock.idle();
    assert.equal(node.pops.length, 0, "a second pop is in flight");
    await worker.stop();
  });

  test("the handlers that return immediately share the next requests", async (t) => {
    const node = await startScriptedNode(t);
    const worker = startWorker(t, node.client, async () => {}, { concurrency: 10 });
    (await node.pop()).deliver(ids(5));
    assert.deepEqual([(await node.confirm()).entries.length, (await node.pop()).count], [5, 10]);
    await worker.stop();
  });

  for (const [name, handler] of Object.entries({ acks: () => {}, failures: throwing("\u0001".repeat(2000)) })) {
    test(`a request has at most 1,000 ${name}, and less than 1 MiB`, async (t) => {
      const node = await startScriptedNode(t);
      let open = () => {};
      const gate = new Promise<void>((resolve) => (open = resolve));
      const worker = startWorker(t, node.client, (job) => (job.id === "last" ? open() : gate.then(handler)), {
        concurrency: 1500,
      });
      for (const batch of [ids(1000), [...ids(1499).slice(1000), "last"]]) {
        const pop = await node.pop();
        assert.equal(pop.count, batch.length);
        pop.deliver(batch);
      }

      const settled = new Set<string>();
      while (settled.size < 1500) {
        const { entries, body } = await node.confirm();
        assert.ok(entries.length <= 1000 && body.length < 1 << 20, `${entries.length} jobs in ${body.length} bytes`);
        for (const { id } of entries) settled.add(id);
      }
      await worker.stop();
    });
  }

  const backoffs: [WorkOptions, attempts: number, highMs: number][] = [
    [{}, 1, 1500],
    [{}, 3, 6000],
    [{}, 5000, 300_000],
    [{ backoff: 2, maxBackoff: 9 }, 3, 9000],
    [{ backoff: "1h" }, 2, 3_600_000],
  ];
  for (const [options, attempts, highMs] of backoffs) {
    test(`the backoff of ${JSON.stringify(options)} after attempt ${attempts} has jitter`, async (t) => {
      const node = await startScriptedNode(t);
      const worker = startWorker(t, node.client, throwing("declined"), { ...options, concurrency: 500 });
      (await node.pop()).deliver(ids(500), { attempts });
      const delays = (await node.confirm()).entries.map(({ delay = "" }) => Number.parseInt(delay, 10) / highMs);
      const [low, high] = [Math.min(...delays), Math.max(...delays)];
      assert.ok(low >= 0.666 && low < 0.7 && high > 0.96 && high <= 1, `got ${low} to ${high} of ${highMs} ms`);
      await worker.stop();
    });
  }

  test("a snooze is a release and no error, and giving up is a last failure", async (t) => {
    const node = await startScriptedNode(t);
    const giveUp = new GiveUp("410", { cause: new Error("gone") });
    const handler = ({ id }: { id: string }) => Promise.reject(id === "a" ? new Snooze("1m") : giveUp);
    const worker = startWorker(t, node.client, handler, { concurrency: 2, maxAttempts: 9, backoff: 0 });
    (await node.pop()).deliver(["a", "b"]);
    const expected: Entry[] = [
      { id: "a", outcome: "release", delay: "60000ms" },
      { id: "b", outcome: "fail", delay: "0ms", reason: "GiveUp: 410; caused by Error: gone", max_attempts: 1 },
    ];
    assert.deepEqual([(await node.confirm()).entries, worker.errors], [expected, [giveUp]]);
    assert.throws(() => new Snooze("soon"), TypeError);
    await worker.stop();
  });

  test("renewals share a request, and a missing job is aborted but keeps its slot", async (t) => {
    const node = await startScriptedNode(t);
    const handler = newManualHandler();
    const worker = startWorker(t, node.client, handler.handle, { concurrency: 2, visibility: 15 });
    (await node.pop()).deliver(["a", "b"]);
    const [a, b] = [await handler.started("a"), await handler.started("b")];
    await node.clock.advance(4999);
    assert.equal(node.settles.length, 0);
    await node.clock.advance(1);
    assert.deepEqual((await node.confirm("a")).outcomes, ["renew a", "renew b"]);
    await node.clock.idle();
    assert.deepEqual([a.job.signal.aborted, worker.errors], [true, [a.job.signal.reason]]);
    await fails(node.client.ack("q", a.job), "not_taken");
    await node.clock.advance(5000);
    assert.deepEqual([(await node.confirm()).outcomes, b.job.lost, node.pops.length], [["renew b"], false, 0]);

    a.resolve();
    b.resolve();
    assert.deepEqual((await node.confirm()).outcomes, ["ack b"]);
    await worker.stop();
    assert.deepEqual(
      worker.errors.map(({ reason }) => reason),
      ["not_taken"],
    );
  });

  test("by default, a canceled job is logged in one line", async (t) => {
    const node = await startScriptedNode(t);
    const logged: string[] = [];
    t.mock.method(console, "error", (...args: unknown[]) => logged.push(format(...args)));
    const worker = startWorker(t, node.client, newManualHandler().handle, { onError: undefined });
    (await node.pop()).deliver(["a"], { name: "mail/17" });
    await node.clock.advance(10_000);
    await node.confirm("a");
    await node.clock.idle();
    await worker.stop();
    const error = "not_taken: message a has been canceled, deleted or delivered again";
    assert.deepEqual(logged, [`kvd: worker of queue "${t.name}", job "mail/17", attempt 1: ${error}`]);
  });

  test("a handler's own ack that overtakes a renewal is no error", async (t) => {
    const node = await startScriptedNode(t);
    const worker = startWorker(t, node.client, (job) => node.client.ack("q", job), { visibility: 9 });
    (await node.pop()).deliver(["a"]);
    const ack = await node.other();
    await node.clock.advance(3000);
    assert.deepEqual((await node.confirm("a")).outcomes, ["renew a"]);
    await node.clock.advance(300);
    ack.reply({});
    await node.pop();
    await worker.stop();
    assert.deepEqual([worker.errors, node.settles], [[], []]);
  });

  test("a job whose renewal is not confirmed in time is aborted, and fails", async (t) => {
    const node = await startScriptedNode(t);
    const handler = newManualHandler();
    const worker = startWorker(t, node.client, handler.handle, { visibility: 6 });
    (await node.pop()).deliver(["a"]);
    const { job } = await handler.started("a");
    await node.clock.advance(5399);
    assert.equal(job.signal.aborted, false);
    await node.clock.advance(1);
    assert.equal(job.signal.aborted, true);
    await node.clock.advance(1000);

    let entry: Entry | undefined;
    while (entry?.outcome !== "fail") [entry] = (await node.confirm()).entries;
    assert.deepEqual([job.lost, entry.reason], [true, "KvdError: not_taken: message a was not renewed in time"]);
    await worker.stop();
  });

  test("a job needs no first renewal after a wait", async (t) => {
    const node = await startScriptedNode(t);
    const worker = startWorker(t, node.client, () => {}, { visibility: 9 });
    const pop = await node.pop();
    await node.clock.advance(3500);
    pop.deliver(["a"], {}, 3500);
    assert.deepEqual((await node.confirm()).outcomes, ["ack a"]);
    await worker.stop();
  });

  test("a job that arrives late runs only after a renewal", async (t) => {
    const node = await startScriptedNode(t);
    const handled: string[] = [];
    const worker = startWorker(t, node.client, ({ id }) => handled.push(id), { concurrency: 2, visibility: 9 });
    const pop = await node.pop();
    await node.clock.advance(3500);
    pop.deliver(["a", "b"]);
    await node.clock.advance(1);
    const renewal = await node.settle();
    assert.deepEqual([renewal.outcomes, handled], [["renew a", "renew b"], []]);
    renewal.reply({ missing: ["a"] });
    assert.deepEqual([(await node.confirm()).outcomes, handled, worker.errors], [["ack b"], ["b"], []]);
    await worker.stop();
  });

  test("a job that arrives late and is not renewed in time is released without running", async (t) => {
    const node = await startScriptedNode(t);
    const handler = newManualHandler();
    const worker = startWorker(t, node.client, handler.handle, { visibility: 9 });
    const pop = await node.pop();
    await node.clock.advance(3500);
    pop.deliver(["a"]);
    await node.clock.advance(8100);

    let entry: Entry | undefined;
    while (entry?.outcome !== "release") [entry] = (await node.confirm()).entries;
    assert.equal(handler.runs.size, 0);
    await worker.stop();
  });

  test("a busy worker releases a job that must run alone, and pops when its outcomes are confirmed", async (t) => {
    const node = await startScriptedNode(t);
    const handler = newManualHandler();
    const worker = startWorker(t, node.client, handler.handle, { concurrency: 9, visibility: 15 });
    (await node.pop()).deliver(["a"]);
    (await node.pop()).deliver(["suspect"], { alone: true });
    assert.deepEqual((await node.confirm()).entries, [{ id: "suspect", outcome: "release", alone: true }]);

    const finish = async (text: string) => {
      (await handler.started(text)).resolve();
      const settle = await node.settle();
      assert.deepEqual(settle.outcomes, [`ack ${text}`]);
      await node.clock.advance(300);
      assert.deepEqual([[...handler.runs.keys()].at(-1), node.pops.length], [text, 0]);
      settle.reply();
    };
    await finish("a");
    (await node.pop()).deliver(["again"], { alone: true });
    await finish("again");

    const pop = await node.pop();
    pop.deliver(["last"], { alone: true });
    const last = await handler.started("last");
    const stopped = worker.stop();
    last.reject(new Error("interrupted"));
    assert.deepEqual((await node.confirm()).entries, [{ id: "last", outcome: "release", alone: true }]);
    await stopped;
    assert.deepEqual([pop.count, [...handler.runs.keys()]], [9, ["a", "again", "last"]]);
  });

  test("a stop releases the jobs that arrive, and those that fail", async (t) => {
    const node = await startScriptedNode(t);
    const handler = newManualHandler();
    const worker = startWorker(t, node.client, handler.handle, { concurrency: 9 });
    (await node.pop()).deliver(["a", "b", "c", "d"]);
    await node.pop();
    node.late.push("x", "y");
    const stopped = worker.stop();
    assert.deepEqual((await node.confirm()).outcomes, ["release x", "release y"]);

    handler.runs.get("a")?.resolve();
    handler.runs.get("b")?.reject(new Error("interrupted"));
    handler.runs.get("c")?.reject(new GiveUp("interrupted"));
    handler.runs.get("d")?.reject(new Snooze(9));
    const { outcomes, entries } = await node.confirm();
    await stopped;
    assert.deepEqual(outcomes, ["ack a", "release b", "release c", "release d"]);
    assert.deepEqual([entries[3]?.delay, handler.runs.size, node.pops.length, worker.errors], ["9000ms", 4, 0, []]);
  });

  test("a node that confirms nothing blocks no shutdown", async (t) => {
    const node = await startScriptedNode(t);
    const worker = startWorker(t, node.client, () => {}, { grace: 0 });
    (await node.pop()).deliver(["a"]);
    await node.settle();
    const stopped = worker.stop();
    await node.clock.advance(5001);
    await stopped;
    assert.match(String(worker.errors.at(-1)), /stopped before a node confirmed/);
  });

  test("a failed settle is sent again, and no pop begins until it succeeds", async (t) => {
    const node = await startScriptedNode(t);
    const handler = newManualHandler();
    const worker = startWorker(t, node.client, handler.handle, { concurrency: 2 });
    (await node.pop()).deliver(["a", "b"]);
    (await handler.started("a")).resolve();
    (await node.settle()).reply({ error: { reason: "internal" } }, 500);
    await node.clock.advance(1000);
    const retry = await node.settle();
    (await node.pop()).reply({}, 204);
    await node.clock.advance(300);
    assert.deepEqual([retry.outcomes, node.pops.length], [["ack a"], 0]);

    // The first request may have been applied.
    retry.reply({ missing: ["a"] });
    await node.pop();
    (await handler.started("b")).resolve();
    await node.confirm("b");
    await worker.stop();
    assert.deepEqual(
      worker.errors.map(({ reason }) => reason),
      ["internal", "not_taken"],
    );
  });

  for (const [reason, isKept] of [
    ["outcome_unknown", true],
    ["internal", false],
  ] as const) {
    test(`an ack that fails with ${reason} is ${isKept ? "kept" : "dropped"} after the visibility timeout`, async (t) => {
      const node = await startScriptedNode(t);
      const worker = startWorker(t, node.client, () => {}, { visibility: 9 });
      (await node.pop()).deliver(["a"]);
      for (let seconds = 0; seconds < 11; seconds++) {
        await node.clock.idle();
        node.settles.shift()?.reply({ error: { reason } }, 409);
        await node.clock.advance(1000);
      }

      // Each is reported once as an outage, and a dropped ack also with its job.
      if (isKept) assert.deepEqual((await node.confirm()).outcomes, ["ack a"]);
      await worker.stop();
      assert.deepEqual(
        worker.errors.map((error) => error.reason),
        isKept ? [reason] : [reason, reason],
      );
    });
  }

  test("a snooze is limited to the longest delay", async (t) => {
    const node = await startScriptedNode(t);
    const worker = startWorker(t, node.client, throwing(new Snooze(Date.now() / 1000)));
    (await node.pop()).deliver(["a"]);
    assert.equal((await node.confirm()).entries[0]?.delay, "315360000000ms");
    await worker.stop();
  });

  test("a permanent error lets the running handlers finish", async (t) => {
    const node = await startScriptedNode(t);
    const handler = newManualHandler();
    const denied = fails(startWorker(t, node.client, handler.handle, { concurrency: 2 }).done, "denied");
    (await node.pop()).deliver(["a"]);
    (await node.pop()).reply({ error: { reason: "denied" } }, 403);
    await node.clock.advance(300);
    (await handler.started("a")).resolve();
    assert.deepEqual((await node.confirm()).outcomes, ["ack a"]);
    await denied;
  });
});
