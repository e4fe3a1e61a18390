import { type Client, type Job, Snooze, type WorkOptions } from "kvd";

/** Throws a Snooze if limit jobs have started in the current window. */
export async function throttle(client: Client, key: string, limit: number, window: number): Promise<void> {
  const count = Number((await client.increment(key, 1, { ensureTtl: window })).number);
  if (count > limit) throw new Snooze(Math.floor((count - 1) / limit) * window);
}

/** Calls send for at most three jobs per second, however many workers run. */
export function sendEmails(client: Client, send: (email: string) => unknown, options: WorkOptions): Promise<void> {
  async function handle(job: Job): Promise<void> {
    await throttle(client, "app/rate/emails", 3, 1);
    await send(job.text ?? "");
  }
  return client.work("emails", handle, options);
}
