import type { Client, Job, WorkOptions } from "kvd";

type Compute = (input: string) => string | Promise<string>;

/** Pushes a job unless it exists or has finished. Returns its result, or undefined if it has none in time. */
export async function awaitResult(client: Client, id: string, input: string, timeout: number) {
  const key = `app/results/${id}`;
  await client.transact(async (tx) => {
    if (!(await tx.get(key))) tx.pushJob("tasks", id, input);
  });

  // The initial key covers a job that finishes before the watch starts.
  for await (const change of client.watch({ key }, { initial: true, timeout })) {
    if (change.type === "put") return change.text;
  }
  return undefined;
}

export function runTasks(client: Client, compute: Compute, options: WorkOptions): Promise<void> {
  async function handle(job: Job): Promise<void> {
    const result = await compute(job.text ?? "");
    await client.transact((tx) => {
      tx.put(`app/results/${job.name}`, result, { ttl: "1h" });
      tx.ack("tasks", job);
    });
  }
  return client.work("tasks", handle, options);
}
