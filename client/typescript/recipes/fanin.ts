import type { Client, Job, WorkOptions } from "kvd";

type Part = { batch: string; item: string };
type ProcessItem = (item: string) => string | Promise<string>;

const batchPrefix = (batch: string) => `app/batches/{${batch}}/`;
const partOf = (job: Job): Part => JSON.parse(job.text ?? "");

/** Pushes a part for each item. There must be at least one, and no duplicates. A batch starts only once. */
export function startBatch(client: Client, batch: string, items: string[]): Promise<void> {
  return client.transact(async (tx) => {
    if (await tx.get(`${batchPrefix(batch)}left`)) return;
    tx.put(`${batchPrefix(batch)}left`, String(items.length));
    for (const item of items) tx.push("parts", JSON.stringify({ batch, item }));
  });
}

/** Stores what processItem returns for each item. */
export function runParts(client: Client, processItem: ProcessItem, options: WorkOptions): Promise<void> {
  const handle = async (job: Job) => finish(client, job, await processItem(partOf(job).item));
  return client.work("parts", handle, { maxAttempts: 5, ...options });
}

/** Stores the error of each part that has failed for good. */
export function runDeadParts(client: Client, options: WorkOptions): Promise<void> {
  const fail = (job: Job) => finish(client, job, `failed: ${job.reason ?? "its worker was lost"}`);
  return client.work("parts", fail, { ...options, dead: true });
}

function finish(client: Client, job: Job, result: string): Promise<void> {
  const { batch, item } = partOf(job);
  const prefix = batchPrefix(batch);
  return client.transact(async (tx) => {
    const left = await tx.get(`${prefix}left`);
    if (!left) throw new Error(`batch ${batch} does not exist`);
    if (left.text === "1") tx.push("merges", batch);
    tx.put(`${prefix}left`, String(Number(left.text) - 1));
    tx.put(`${prefix}results/${item}`, result);
    tx.ack("parts", job);
  });
}
