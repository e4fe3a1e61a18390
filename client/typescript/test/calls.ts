// Every public call with valid arguments, for the tests of rules that hold for all of them.

import assert from "node:assert/strict";
import type { Transaction } from "kvd";

export const LOCK = { lock: "l", token: 1, lease: "1" };
export const MESSAGE = { id: "m", value_base64: "", attempts: 1 };
export const VALUE = "value";
const methods = (names: string, ...args: unknown[]) => names.split(" ").map((name) => [name, args] as const);

/** The arguments before the options. */
export const CLIENT_CALLS = [
  ...methods("locks queues"),
  ...methods("get list count names history delete deleteRange watch watchRevisions renewLease revokeLease", "k"),
  ...methods("leaseState lock hold lockState leader observe pop purge depth pause resume", "k"),
  ...methods("put push enqueue", "k", VALUE),
  ...methods("cancelMessage retryDead dropDead messages cancelJob jobState getJob", "k", "dead"),
  ...methods("pushJob replaceJob putJob", "q", "n", VALUE),
  ...methods("cancelMessages retryDeadLetters dropDeadLetters", "q", ["m"]),
  ...methods("setTtl increment", "k", 1),
  ...methods("grantLease", 1),
  ...methods("compareAndSwap", "k", VALUE, 1),
  ...methods("txn", []),
  ...methods("getMany", ["k", "l"]),
  ...methods("transact", (tx: Transaction) => tx.put("k", "v")),
  ...methods("renew unlock", LOCK),
  ...methods("fenced", LOCK, () => {}),
  ...methods("work", "tasks", () => assert.fail("the job has failed")),
  ...methods("ack nack release renewMessage", "q", MESSAGE),
  ...methods("request", "GET", "cluster", {}, undefined),
];
export const TX_CALLS = [
  ...methods("get list delete", "k"),
  ...methods("getMany", ["k", "l"]),
  ...methods("jobStates", [["q", "n"]]),
  ...methods("put push", "k", VALUE),
  ...methods("cancelJob getJob", "q", "n"),
  ...methods("increment", "k", 1),
  ...methods("pushJob putJob replaceJob", "q", "n", VALUE),
  ...methods("ack", "q", MESSAGE),
];

export async function call(target: object, method: string, args: readonly unknown[], options: object): Promise<void> {
  const last = method === "hold" ? [options, () => {}] : [options];
  const result = Reflect.get(target, method).call(target, ...args, ...last);
  await (result?.next?.() ?? (result instanceof Promise && result));
}
