// Tests that watches and transactions never show or commit half of a transaction, and that no option is ignored.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Client, type KeyRange, type Revision, type Transaction, type TxListOptions } from "kvd";
import { watchConfig } from "../recipes/config.js";
import { client, ENDPOINTS, startMock, startProxy, text } from "./helpers.js";

const putAll = (keys: string[], text = "") => client.txn(keys.map((key) => ({ put: { key, text } })));
const keysOf = (kvs: { key: string }[]) => kvs.map(({ key }) => key);
const summary = ({ revision, initial, changes }: Revision) => [revision, initial, keysOf(changes).sort()];
const binaryKey = (prefix: string, ...bytes: number[]) => Buffer.from([...Buffer.from(prefix), ...bytes]);

/** Reports whether a change between a list and the commit makes the transaction run again. */
async function conflicts(range: KeyRange, options: TxListOptions, change: () => Promise<unknown>): Promise<boolean> {
  let runs = 0;
  await client.transact(async (tx) => {
    await tx.list(range, options);
    if (++runs === 1) await change();
  });
  return runs > 1;
}

describe("transactions", { concurrency: 4, timeout: 240_000 }, () => {
  test("a watch yields whole revisions, after the initial keys", async ({ name }) => {
    const keys = [`${name}/a`, `${name}/b`, `${name}/c`];
    const early = client.watchRevisions(name, { initial: true });
    const { initial, changes } = (await early.next()).value;
    assert.deepEqual([initial, changes], [true, []]);

    const first = await putAll(keys);
    await sleep(1200); // a progress event is no revision
    const second = await putAll(keys.slice(1));
    assert.deepEqual(summary((await early.next()).value), [first.revision, false, keys]);
    assert.deepEqual(summary((await early.next()).value), [second.revision, false, keys.slice(1)]);

    const late = client.watchRevisions(name, { initial: true });
    assert.deepEqual(summary((await late.next()).value).slice(1), [true, keys]);
    await Promise.all([early.return(undefined), late.return(undefined)]);
  });

  test("a reconnect tears neither a revision nor the initial keys", async (t) => {
    const put = (key: string, id?: number) => `${id ? `id: ${id}\n` : ""}event: put\ndata: {"key":"${key}"}\n\n`;
    const progress = "id: 5\nevent: progress\ndata: {}\n\n";
    const streams = [put("a"), put("a") + put("b") + progress + put("c"), put("c") + put("d", 7)];
    const node = await startMock(t, (_, res) => res.write(streams.shift() ?? "", () => res.destroy()));

    const watch = new Client([node.url], { onOutage() {} }).watchRevisions("", { initial: true });
    assert.deepEqual(summary((await watch.next()).value), [5, true, ["a", "b"]]);
    assert.deepEqual(summary((await watch.next()).value), [7, false, ["c", "d"]]);
    await watch.return(undefined);
    assert.deepEqual(
      node.requests.map(({ search }) => search),
      ["?prefix=&initial=true", "?prefix=&initial=true", "?prefix=&revision=6"],
    );
  });

  test("the configuration recipe applies whole revisions", async ({ name }) => {
    const stop = new AbortController();
    const configs = watchConfig(client, name, stop.signal);
    await configs.next();
    for (const value of ["1", "2", "3"]) {
      await putAll([`${name}/user`, `${name}/password`], value);
      assert.deepEqual([...(await configs.next()).value.values()], [value, value]);
    }
    await configs.return(undefined);
  });

  test("a function that leaves work behind commits nothing", async ({ name }) => {
    const reads: Record<string, (tx: Transaction) => Promise<unknown>> = {
      get: (tx) => tx.get(`${name}/other`),
      list: (tx) => tx.list(`${name}/`),
      cached: (tx) => tx.get(`${name}/cached`),
      own: async (tx) => {
        for (let i = 0; i < 20; i++) await tx.get(name);
      },
    };
    for (const [kind, read] of Object.entries(reads)) {
      let late: Promise<unknown> = Promise.resolve();
      const result = client.transact(async (tx) => {
        await tx.get(`${name}/cached`);
        tx.put(name, "order");
        tx.push(name, "shipment");
        const stock = read(tx).then(() => tx.put(`${name}/stock`, "4"));
        late = assert.rejects(stock, /has ended/, kind);
      });
      await assert.rejects(result, { name: "TypeError", message: /nothing was written/ }, kind);
      await late;
    }
    assert.deepEqual([await client.count(name), (await client.depth(name)).waiting], [0, 0]);
  });

  test("every call on a transaction that has ended is an error", async ({ name }) => {
    const tx = await client.transact((tx) => tx);
    const message = { id: "1", value_base64: "", attempts: 1 };
    await assert.rejects(tx.get(name), /has ended/);
    await assert.rejects(tx.list(name), /has ended/);
    assert.throws(() => tx.put(name, ""), /has ended/);
    assert.throws(() => tx.delete(name), /has ended/);
    assert.throws(() => tx.push(name, ""), /has ended/);
    assert.throws(() => tx.ack(name, message), /has ended/);
  });

  test("a list merges the transaction's writes under every limit, direction and bound", async ({ name }) => {
    // In UTF-16, the last two sort the other way around.
    const all = ["a", "b", "c", "d", "e", "f", "\uffee", "🔑"].map((suffix) => `${name}/${suffix}`);
    const pick = (...indexes: number[]) => indexes.map((index) => all[index] as string);
    await putAll(pick(0, 1, 3, 4, 6), "stored");
    await client.transact(async (tx) => {
      for (const key of pick(0, 1, 5)) tx.delete(key);
      for (const key of [...pick(2, 4, 7), name]) tx.put(key, "own");

      const ranges: [KeyRange, string[]][] = [
        [`${name}/`, pick(2, 3, 4, 6, 7)],
        [{ start: all[3], end: all[7] }, pick(3, 4, 6)],
      ];
      for (const [range, keys] of ranges) {
        for (const limit of [0, 1, 2, 3, 5, 20_000]) {
          assert.deepEqual(keysOf(await tx.list(range, { limit })), keys.slice(0, limit || undefined));
          const reversed = [...keys].reverse().slice(0, limit || undefined);
          assert.deepEqual(keysOf(await tx.list(range, { limit, reverse: true })), reversed);
        }
      }
      const texts = async (keysOnly: boolean) =>
        (await tx.list(`${name}/`, { limit: 3, keysOnly })).map((kv) => kv.text);
      assert.deepEqual(await texts(false), ["own", "stored", "own"]);
      assert.deepEqual(await texts(true), [undefined, undefined, undefined]);
    });
    assert.equal(await text(`${name}/c`), "own");
  });

  test("a list validates only what it has read", async ({ name }) => {
    const put = (suffix: string) => () => client.put(`${name}/${suffix}`, "");
    await putAll([`${name}/c`, `${name}/e`, `${name}/g`]);
    const [first, last] = [{ limit: 1 }, { limit: 1, reverse: true }];
    assert.equal(await conflicts(name, first, put("d")), false);
    assert.equal(await conflicts(name, first, put("c")), true);
    assert.equal(await conflicts(name, first, put("b")), true);
    assert.equal(await conflicts(name, last, put("f")), false);
    assert.equal(await conflicts(name, last, put("h")), true);
    assert.equal(await conflicts(name, last, () => client.delete(`${name}/h`)), true);
    assert.equal(await conflicts(name, { limit: 100 }, put("z")), true);
    assert.equal(await conflicts({ start: `${name}/c`, end: `${name}/e` }, {}, put("e")), false);
  });

  test("a listed key needs no request", async (t) => {
    const keys = [`${t.name}/a`, `${t.name}/b`, `${t.name}/c`, `${t.name}/d`] as const;
    await putAll([...keys], "1");
    const proxy = await startProxy(t);
    await proxy.only.transact(async (tx) => {
      for (const kv of await tx.list(t.name)) kv.value.fill(0);
      const requests = proxy.requests.length;
      tx.put(keys[1], "own");
      tx.delete(keys[2]);
      tx.increment(keys[3], 2);
      const found = [...(await tx.getMany(keys)).values()];
      assert.deepEqual(
        found.map((kv) => `${kv.value} ${kv.text}`),
        ["1 1", "own own", "3 3"],
      );
      assert.equal(proxy.requests.length, requests);
    });
  });

  test("a get after a list is validated", async ({ name }) => {
    const [first, second] = [`${name}/a`, `${name}/b`];
    for (const options of [{}, { limit: 1 }, { limit: 1, reverse: true }, { keysOnly: true }]) {
      await putAll([first, second], "old");
      let runs = 0;
      await client.transact(async (tx) => {
        tx.delete(`${name}/`); // makes the list fetch a key beyond its limit
        await tx.list(`${name}/`, options);
        tx.put(name, (await tx.get(second))?.text ?? "missing");
        if (++runs === 1) await client.put(second, "new");
      });
      assert.equal(await text(name), "new", JSON.stringify(options));
    }
  });

  test("a transaction reads the newest of 10,001 keys", async () => {
    const keys = Array.from({ length: 10_001 }, (_, i) => `audit/{app}/${100_000 + i}`);
    for (let i = 0; i < keys.length; i += 2000) await putAll(keys.slice(i, i + 2000));
    await client.transact(async (tx) => {
      const [newest] = await tx.list("audit/{app}/", { limit: 1, reverse: true });
      tx.put("newest", newest?.key ?? "");
    });
    assert.equal(await text("newest"), keys.at(-1));
  });

  test("a key that is not UTF-8 is listed under a name that works", async ({ name }) => {
    const raw = [binaryKey(`${name}/é`, 0xc3), binaryKey(`${name}/é`, 0xff, 0x2f)];
    const keys = [`${name}/é\udcc3`, `${name}/é\udcff/`] as const;
    const { revision } = await client.txn(
      raw.map((key) => ({ put: { key_base64: key.toString("base64"), text: "1" } })),
    );
    assert.deepEqual(keysOf((await client.list(name)).kvs), keys);
    assert.deepEqual(keysOf((await client.names(`${name}/`)).entries), keys);
    const watch = client.watchRevisions(name, revision - 1);
    assert.deepEqual(summary((await watch.next()).value), [revision, false, keys]);
    await watch.return(undefined);

    await client.transact(async (tx) => {
      assert.deepEqual(keysOf(await tx.list(name, { limit: 1 })), [keys[0]]);
      assert.deepEqual(keysOf(await tx.list(name, { limit: 1, reverse: true })), [keys[1]]);
      tx.put(keys[0], `${(await tx.get(keys[0]))?.text}2`);
    });
    assert.deepEqual([await text(keys[0]), (await client.history(keys[0])).versions.length], ["12", 2]);
    assert.equal(await conflicts(name, { limit: 1 }, () => client.delete(keys[0])), true);
    assert.equal((await client.delete(keys[1])).deleted, 1);
    await assert.rejects(client.get("\udcc3\udca9"), URIError); // no listing has this second name for "é"
  });

  test("every method rejects an option that it does not know", async (t) => {
    const { only: c, requests } = await startProxy(t);
    const lock = { lock: "l", token: 1, lease: "1" };
    const message = { id: "1", value_base64: "", attempts: 1 };
    const typo = { typo: 1 };
    const work = () => {};

    // The arguments before the options. A new method fails this test until it is listed.
    const methods = (names: string, ...args: unknown[]) => names.split(" ").map((name) => [name, args] as const);
    const calls = [
      ...methods("locks queues"),
      ...methods("get list count names history delete deleteRange watch watchRevisions renewLease revokeLease", "k"),
      ...methods("leaseState lock lockState leader observe pop purge depth pause resume", "k"),
      ...methods("put push enqueue cancelMessage retryDead dropDead messages", "k", "dead"),
      ...methods("cancelJob jobState getJob", "q", "n"),
      ...methods("pushJob replaceJob putJob", "q", "n", "v"),
      ...methods("cancelMessages retryDeadLetters dropDeadLetters", "q", ["1"]),
      ...methods("setTtl increment", "k", 1),
      ...methods("grantLease", 1),
      ...methods("compareAndSwap", "k", "v", 1),
      ...methods("txn getMany", []),
      ...methods("transact", work),
      ...methods("renew unlock", lock),
      ...methods("work", "q", work),
      ...methods("ack nack release renewMessage", "q", message),
      ...methods("fenced", { lock: "l", token: 1 }, work),
      ...methods("request", "GET", "cluster", {}, undefined),
      // After a shorthand, there is no place for options.
      ...methods("watch watchRevisions pop lock", "k", 1),
      ...methods("put", "k", "v", 1),
      ...methods("lock", "k", 1, 1),
      ...methods("compareAndSwap", "k", "v", 1, 1),
      ...methods("nack", "q", message, 1),
    ];
    const tested = new Set(["constructor", "hold", ...calls.map(([name]) => name)]);
    assert.deepEqual(tested, new Set(Object.getOwnPropertyNames(Client.prototype)));

    const invoke = async (target: object, name: string, args: readonly unknown[]) => {
      const result = Reflect.get(target, name).call(target, ...args);
      await (result?.next?.() ?? result);
    };
    const unknown = { name: "TypeError", message: /unknown option/ };
    for (const [name, args] of calls) await assert.rejects(invoke(c, name, [...args, typo]), unknown, name);
    await assert.rejects(c.hold("l", typo as never, work), unknown);
    assert.throws(() => new Client(ENDPOINTS, typo as never), unknown);
    assert.throws(() => new Client(ENDPOINTS, "token", typo as never), unknown);

    const txCalls = [
      ...methods("get list delete", "k"),
      ...methods("getMany jobStates", []),
      ...methods("put push cancelJob getJob", "k", "v"),
      ...methods("increment", "k", 1),
      ...methods("pushJob putJob replaceJob", "q", "n", "v"),
      ...methods("ack", "q", message),
    ];
    for (const [name, args] of txCalls) {
      for (const options of [typo, { timeout: 1 }]) {
        await assert.rejects(
          c.transact((tx) => invoke(tx, name, [...args, options])),
          unknown,
          `tx.${name}`,
        );
      }
    }
    assert.deepEqual(requests, []);
  });
});
