// Tests that increments keep within their bounds, and that a transaction behaves as if it made them one by one.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import type { Integer, Transaction } from "kvd";
import { client, fails, text } from "./helpers.js";

type Step = { method: string; number: number; min?: number; max?: number };

/** Returns the final value, and the results of the reads and increments unless a bound is crossed. NaN is absent. */
function model(initial: number, steps: Step[]): { value: number; seen?: number[] } {
  let value = initial;
  const seen = [];
  for (const { method, number, min = -Infinity, max = Infinity } of steps) {
    if (method === "increment") {
      value = (value || 0) + number;
      if (value < min || value > max) return { value: initial };
    }
    if (method === "put") value = number;
    else if (method === "delete") value = NaN;
    else seen.push(value);
  }
  return { value, seen };
}

async function runSteps(tx: Transaction, key: string, steps: Step[]): Promise<{ value: Integer }[]> {
  const seen = [];
  for (const { method, number, min, max } of steps) {
    const bounds = { ...(min !== undefined && { min }), ...(max !== undefined && { max }) };
    if (method === "put") tx.put(key, `${number}\n`);
    if (method === "delete") tx.delete(key);
    if (method === "increment") seen.push(tx.increment(key, number, bounds));
    if (method === "get") seen.push({ value: Number((await tx.get(key))?.text) });
    if (method === "list") seen.push({ value: Number((await tx.list(key))[0]?.text) });
  }
  return seen;
}

describe("counters", { concurrency: 4, timeout: 240_000 }, () => {
  test("a crossed bound names its key", async ({ name }) => {
    for (const key of [name, `${name}\udcff`]) {
      const error = { reason: "out_of_bounds", key };
      assert.equal((await client.increment(key, 2, { min: 2, max: 2n ** 62n })).number, 2);
      await assert.rejects(client.increment(key, -3, { min: 0 }), error);
      await assert.rejects(client.txn([{ increment: { key, add: -1, max: 0 } }]), error);
      assert.equal(await text(key), "2");
    }
  });

  test("a rejection has the caller's bounds, although the increments of a key are merged", async ({ name: key }) => {
    await client.put(key, "8");
    const cases: Record<string, Omit<Step, "method">[]> = {
      "below its minimum of 0": [{ number: -9, min: 0 }, { number: 2 }, { number: 20 }],
      "below its minimum of 7": [
        { number: -1, min: 0 },
        { number: -1, min: 7 },
      ],
      "above its maximum of 9": [
        { number: 2, max: 9 },
        { number: -5, max: 100 },
      ],
      "below its minimum of 0 or above its maximum of 50": [
        { number: -9, min: 0 },
        { number: 2, max: 50 },
      ],
    };
    for (const [violation, increments] of Object.entries(cases)) {
      const steps = increments.map((step) => ({ ...step, method: "increment" }));
      const error = { reason: "out_of_bounds", key, message: new RegExp(` would be ${violation}$`) };
      for (const reads of [[], [{ method: "get", number: 0 }]]) {
        await assert.rejects(
          client.transact((tx) => runSteps(tx, key, [...steps, ...reads])),
          error,
        );
      }
    }
  });

  test("sums, amounts and bounds are exact in all 64 bits", async ({ name: key }) => {
    const big = 1_800_000_000_000_000_001n;
    assert.equal((await client.increment(key, 2 ** 53 - 1)).number, 2 ** 53 - 1);
    assert.equal((await client.increment(key, 2)).number, 2n ** 53n + 1n);
    await client.put(key, String(-big));
    assert.equal((await client.increment(key, -1, { min: -big - 1n })).number, -big - 1n);
    await fails(client.increment(key, -1, { min: -big - 1n }), "out_of_bounds");

    const { results } = await client.txn([{ increment: { key, add: 2n * big + 1n, min: big, max: big } }]);
    assert.equal(results[0]?.increment?.number, big);
    const sums = await client.transact((tx) => [
      tx.increment(key, 1, { max: big + 1n }),
      tx.increment(key, 1, { min: big + 2n }),
      tx.increment(key, -big),
    ]);
    assert.deepEqual(
      sums.map(({ value }) => value),
      [big + 1n, big + 2n, 2],
    );
    const own = await client.transact((tx) => {
      tx.put(key, String(big));
      return tx.increment(key);
    });
    assert.equal(own.value, big + 1n);
    await fails(
      client.transact((tx) => tx.increment(key, 1, { max: big + 1n })),
      "out_of_bounds",
    );
    assert.deepEqual((await client.request<{ number: Integer }>("POST", "keys", { key, add: 1 })).number, big + 2n);

    const lookalike = `{"number":${big},"add":"1"}`;
    await client.txn([{ put: { key, text: lookalike } }]);
    assert.equal(await text(key), lookalike);
  });

  test("a number that may have been rounded is rejected", async ({ name: key }) => {
    for (const inexact of [2 ** 53, -(2 ** 60), 2n ** 63n]) {
      for (const { add = 1, ...bounds } of [{ add: inexact }, { min: inexact }, { max: inexact }]) {
        await assert.rejects(client.increment(key, add, bounds), TypeError);
        await assert.rejects(client.txn([{ increment: { key, add, ...bounds } }]), TypeError);
        await assert.rejects(
          client.transact((tx) => tx.increment(key, add, bounds)),
          TypeError,
        );
        await assert.rejects(client.request("POST", "keys", { key, add, ...bounds }), TypeError);
      }
    }
    assert.equal(await text(key), undefined);
  });

  test("a stock sells exactly once, without conflicts", async ({ name }) => {
    let runs = 0;
    const buy = (order: number) =>
      client.transact((tx) => {
        runs++;
        tx.push(name, "");
        tx.put(`${name}/${order}`, "");
        return tx.increment(name, -1, { min: 0 });
      });
    await client.put(name, "40");
    const results = await Promise.allSettled([...Array(50).keys()].map(buy));

    const outcomes = results.map((result) => (result.status === "fulfilled" ? result.value.value : result.reason.key));
    assert.deepEqual(outcomes.sort(), [...Array(40).keys(), ...Array(10).fill(name)].sort());
    assert.deepEqual([runs, await client.count(`${name}/`), (await client.depth(name)).waiting], [50, 40, 40]);
  });

  test("random steps match a model", async ({ name }) => {
    const seed = process.env.SEED ?? "1";
    let state = BigInt(seed);
    const choose = <T>(...items: T[]) => {
      state = BigInt.asUintN(64, state * 6364136223846793005n + 1n);
      return items[Number(state >> 33n) % items.length] as T;
    };
    const newStep = () => ({
      method: choose("increment", choose("put", "delete", "get", "list")),
      number: choose(-3, -2, -1, 0, 1, 2, 3),
      min: choose(undefined, -2),
      max: choose(undefined, 2),
    });

    let value = NaN;
    for (let round = 0; round < 80; round++) {
      const steps = Array.from({ length: 3 }, newStep);
      const label = `SEED=${seed}: ${value}, ${JSON.stringify(steps)}`;
      const want = model(value, steps);
      const got = await client
        .transact((tx) => runSteps(tx, name, steps))
        .then(
          (seen) => seen.map((result) => result.value),
          (error) => error.reason,
        );
      assert.deepEqual(got, want.seen ?? "out_of_bounds", label);
      value = Number(await text(name));
      assert.equal(value, want.value, label);
    }
  });

  test("a caught rejection writes nothing", async ({ name }) => {
    const cases: [string, (tx: Transaction) => unknown][] = [
      ["out_of_bounds", (tx) => tx.put(name, "0")],
      ["out_of_bounds", (tx) => tx.increment(name, 0, { max: 0 })],
      ["not_a_number", (tx) => tx.put(name, "text")],
    ];
    for (const [reason, prepare] of cases) {
      const commit = client.transact((tx) => {
        tx.put(`${name}/order`, "");
        prepare(tx);
        assert.throws(() => tx.increment(name, -1, { min: 0 }), { reason });
      });
      await fails(commit, reason);
    }
    assert.deepEqual((await client.list(name)).kvs, []);
  });

  test("increments in a transaction have TTLs", async ({ name }) => {
    await client.put(`${name}f`, "1");
    await client.transact((tx) => {
      tx.delete(`${name}b`);
      tx.put(`${name}c`, "1");
      tx.put(`${name}d`, "1");
      tx.put(`${name}e`, "1", { ttl: 900 });
      for (const key of "abc") tx.increment(name + key, 1, { ttl: "10m" });
      for (const key of "def") tx.increment(name + key, 1, { ensureTtl: 600 });
    });
    const ttls = (await client.list(name)).kvs.map(({ ttl_ms = 0 }) => ttl_ms / 1000);
    assert.deepEqual(ttls, [600, 600, 0, 600, 900, 600]);
  });

  test("mistaken increments write nothing", async ({ name }) => {
    const mistakes: [RegExp, (tx: Transaction) => unknown][] = [
      [/has not committed/, (tx) => tx.increment(name).value],
      [/must be an integer/, (tx) => tx.increment(name, 2 ** 53)],
      [/must be an integer/, (tx) => tx.increment(name, 1, { min: NaN })],
      [/unknown option/, (tx) => tx.increment(name, 1, { floor: 0 } as never)],
      [/at most max/, (tx) => tx.increment(name, 1, { min: 1, max: 0 })],
      [/mutually exclusive/, (tx) => tx.increment(name, 1, { ttl: 9, ensureTtl: 9 })],
      [/different TTL/, (tx) => [tx.increment(name), tx.increment(name, 1, { ttl: 9 })]],
      [/keepTtl/, (tx) => [tx.increment(name, 1, { ttl: 9 }), tx.put(name, "", { keepTtl: true })]],
    ];
    for (const [message, mistake] of mistakes) await assert.rejects(client.transact(mistake), message);
    for (const value of ["", "0x10", String(2n ** 63n - 1n)]) {
      await fails(
        client.transact((tx) => [tx.put(name, value), tx.increment(name)]),
        "not_a_number",
      );
    }
    assert.equal(await text(name), undefined);
  });
});
