import type { Client, Job, WorkOptions } from "kvd";

type Steps = { perform(job: Job): Promise<void>; done(job: Job): void };

/** Performs each job at least once, and counts it exactly once. */
export function runJobs(client: Client, queue: string, steps: Steps, options: WorkOptions): Promise<void> {
  async function handle(job: Job): Promise<void> {
    await steps.perform(job);

    // The result and the ack commit together, and only while this worker has the job.
    await client.transact(async (tx) => {
      const key = `app/done/${job.text}`;
      tx.put(key, String(BigInt((await tx.get(key))?.text ?? 0) + 1n));
      tx.ack(queue, job);
    });
    steps.done(job);
  }
  return client.work(queue, handle, { maxAttempts: 5, ...options });
}
