// A worker of the benchmarks, for BullMQ or kvd's TypeScript client. See main.go for its arguments and protocol.
import { randomBytes } from "node:crypto";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";

const NUMBER_DIGITS = 8;
const RESULT = "shipped";
const REPORT_INTERVAL_MS = 10;
const MAX_BATCH_JOBS = 500;
const MAX_BATCH_BYTES = 4 << 20;

const [system, action, text] = process.argv.slice(2);
const settings = JSON.parse(text);
const { queue, concurrency } = settings;

async function connectBullMQ() {
  const { Queue, Worker } = await import("bullmq");
  const [host, port] = settings.endpoints[0].split(":");
  const connection = { host, port: Number(port) };
  const newJob = (i) => {
    const number = String(i).padStart(NUMBER_DIGITS, "0");
    const data = (number + randomBytes(settings.bytes).toString("base64")).slice(0, settings.bytes);
    return { name: "job", data, opts: { removeOnComplete: true, jobId: settings.named ? `job-${number}` : undefined } };
  };

  return {
    async fill() {
      const jobs = new Queue(queue, { connection });
      const size = Math.min(MAX_BATCH_JOBS, Math.floor(MAX_BATCH_BYTES / settings.bytes));
      for (let first = 0; first < settings.jobs; first += size) {
        await jobs.addBulk(Array.from({ length: Math.min(size, settings.jobs - first) }, (_, i) => newJob(first + i)));
      }
    },

    // Jobs are reported only once they are stored as completed, so this need not wait for a shutdown.
    work: (signal, report) =>
      new Promise((resolve, reject) => {
        const handler = async () => {
          if (settings.handler_ms) await sleep(settings.handler_ms);
        };
        const worker = new Worker(queue, handler, { connection, concurrency });
        worker.on("completed", (job) => report(job.data)).on("error", reject);
        signal.addEventListener("abort", resolve);
      }),
  };
}

async function connectKvd() {
  const { Client } = await import("../../../client/typescript/lib/kvd.js");
  const client = new Client(settings.endpoints);
  const complete = (job) =>
    client.transact((tx) => {
      tx.put(`{${queue}}/results/${job.text.slice(0, NUMBER_DIGITS)}`, RESULT);
      tx.ack(queue, job);
    });
  return {
    work(signal, report) {
      const handler = async (job) => {
        if (settings.handler_ms) await sleep(settings.handler_ms);
        if (settings.transaction) await complete(job);
        report(job.text);
      };
      return client.work(queue, handler, { signal, concurrency, asPrefix: settings.queues > 0 });
    },
  };
}

async function work(connected) {
  const commands = createInterface(process.stdin)[Symbol.asyncIterator]();
  console.log("ready");
  await commands.next();

  const numbers = [];
  const print = () => numbers.length > 0 && console.log(numbers.splice(0).join(" "));
  setInterval(print, REPORT_INTERVAL_MS);
  const stop = new AbortController();
  commands.next().then(() => stop.abort());
  await connected.work(stop.signal, (payload) => numbers.push(payload.slice(0, NUMBER_DIGITS)));

  print();
  console.log("stopped");
  await commands.next();
}

const connected = await (system === "bullmq" ? connectBullMQ() : connectKvd());
await (action === "fill" ? connected.fill() : work(connected));
process.exit(0);
