// Runs all recipes until SIGTERM, and prints a line for each step. The scenario in test/e2e/languages checks them.

import { readFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { Client, GiveUp, type HeldLock, hasReason, type Job, type Message, type Transaction } from "kvd";
import { expireOrder, payOrder, placeOrder } from "./checkout.js";
import { watchConfig } from "./config.js";
import { runDeadParts, runParts, startBatch } from "./fanin.js";
import { campaign, follow } from "./leader.js";
import { runInOrder, submit } from "./ordered.js";
import { countRequest } from "./ratelimit.js";
import { runReconciler, setSpec } from "./reconciler.js";
import { runRecurring } from "./recurring.js";
import { awaitResult, runTasks } from "./result.js";
import { createSession, loadSession, saveSession } from "./sessions.js";
import { sendEmails } from "./throttle.js";
import { transfer } from "./transfer.js";
import { runJobs } from "./worker.js";

const { KVD_ENDPOINTS = "", KVD_TOKEN, KVD_CA = "", NAME = "typescript" } = process.env;
const client = new Client(KVD_ENDPOINTS.split(","), { token: KVD_TOKEN, tls: { ca: readFileSync(KVD_CA) } });
const stop = new AbortController();
const { signal } = stop;
process.once("SIGTERM", () => stop.abort());

async function repeat(step: (number: number) => Promise<string>): Promise<void> {
  for (let number = 1; !signal.aborted; number++) {
    console.log(await step(number));
    await sleep(200);
  }
}

async function visit(): Promise<string> {
  const key = `app/sessions/${NAME}`;
  const visits = await loadSession(client, key, 4);
  if (visits === undefined) await createSession(client, key, "1", 4);
  else await saveSession(client, key, String(Number(visits) + 1));
  return "session";
}

async function perform(job: Job): Promise<void> {
  if (job.text === "poison") throw new Error("this job always fails");
  if (job.text?.startsWith("slow")) await sleep(12_000);
}

function onError(error: unknown, message?: Message): void {
  const isExpected = message?.text === "poison" || error instanceof GiveUp || hasReason(error, "not_taken");
  if (message && !isExpected) throw error;
}

async function lead({ lock }: HeldLock): Promise<void> {
  await client.put("app/reign", String(lock.token));
  console.log(`leader ${lock.token}`);
  await sleep(300);
}

async function printConfig(): Promise<void> {
  for await (const config of watchConfig(client, "app/config/", signal)) {
    console.log(`config ${config.get("app/config/version")}`);
  }
}

async function buy(number: number): Promise<string> {
  const order = `${NAME}${number}`;
  const product = number % 3 ? "tea" : "rare";
  if (!(await placeOrder(client, order, product, 1))) return `order ${order} ${product} sold-out`;
  const isPaid = number % 2 === 0 && (await payOrder(client, order));
  return `order ${order} ${product} ${isPaid ? "paid" : "unpaid"}`;
}

function tick(tx: Transaction, due: number): void {
  tx.increment(`app/ticks/${due}`);
  console.log("tick");
}

async function logTask(tx: Transaction, customer: string, task: string): Promise<void> {
  const key = `app/log/${customer}`;
  tx.put(key, `${(await tx.get(key))?.text ?? ""} ${task}`);
}

async function beginBatch(number: number): Promise<string> {
  await sleep(500);
  await startBatch(client, `${NAME}${number}`, ["a", "bad", "c"]);
  return `batch ${NAME}${number}`;
}

function processItem(item: string): string {
  if (item === "bad") throw new GiveUp("this item is bad");
  return item.toUpperCase();
}

async function merge(job: Job): Promise<void> {
  await client.transact((tx) => {
    tx.increment(`app/merged/${job.text}`);
    tx.ack("merges", job);
  });
  console.log("merged");
}

async function ask(number: number): Promise<string> {
  const id = `${NAME}${number}`;
  const result = await awaitResult(client, id, id, 5).catch((error) => {
    if (!hasReason(error, "unavailable")) throw error;
  });
  return result === undefined ? "unanswered" : `answered ${id} ${result}`;
}

async function apply(name: string, spec: string): Promise<void> {
  await client.put(`app/applied/${name}`, spec);
  console.log("reconciled");
}

const workOptions = { visibility: 10, maxBackoff: 1, signal, onError };
const done = (job: Job) => console.log(`job ${job.text}`);
await Promise.all([
  repeat(visit),
  repeat(async () => `rate ${await countRequest(client, "app/rate/shared", 5)}`),
  repeat(() => transfer(client, "app/accounts/hot", `app/accounts/${NAME}`, 1).then(() => "transfer")),
  runJobs(client, "jobs", { perform, done }, workOptions),
  repeat(buy),
  client.work("timeouts", (job) => expireOrder(client, job).then(() => console.log("expired")), workOptions),
  runRecurring(client, { queue: "ticks", period: 1, run: tick }, workOptions),
  repeat((number) => submit(client, NAME, String(number)).then(() => `submitted ${number}`)),
  runInOrder(client, { perform: () => console.log("task"), record: logTask }, workOptions),
  repeat(beginBatch),
  runParts(client, processItem, workOptions),
  runDeadParts(client, workOptions),
  client.work("merges", merge, workOptions),
  repeat(ask),
  runTasks(client, (input) => input.toUpperCase(), workOptions),
  repeat((number) => setSpec(client, NAME, String(number)).then(() => "specified")),
  runReconciler(client, apply, workOptions),
  sendEmails(client, () => console.log("sent"), workOptions),
  campaign(client, "app/leader", { owner: NAME, signal, lead }),
  follow(client, "app/leader", signal, ({ owner, token }) => console.log(`observed ${owner} ${token}`)),
  printConfig(),
]);
