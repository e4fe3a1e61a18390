import type { Client, Job, Transaction, WorkOptions } from "kvd";

/** They get a customer's oldest task. */
type TaskSteps = {
  /** Has the effects outside kvd, which repeat only after a failure. */
  perform(customer: string, task: string, signal: AbortSignal): unknown;
  /** May be called again, but its writes commit once. */
  record(tx: Transaction, customer: string, task: string): unknown;
};

const inbox = (customer: string) => `app/inbox/{${customer}}/`;

export function submit(client: Client, customer: string, task: string): Promise<void> {
  return client.transact(async (tx) => {
    const [last] = await tx.list(inbox(customer), { limit: 1, reverse: true });
    const number = last ? Number(last.key.slice(inbox(customer).length)) + 1 : 0;
    tx.put(inbox(customer) + String(number).padStart(15, "0"), task);
    tx.pushJob("customers", customer, customer);
  });
}

export function runInOrder(client: Client, steps: TaskSteps, options: WorkOptions): Promise<void> {
  async function handle(job: Job): Promise<void> {
    const customer = job.text ?? "";
    const [oldest] = (await client.list(inbox(customer), { limit: 1 })).kvs;
    if (oldest) await steps.perform(customer, oldest.text ?? "", job.signal);

    await client.transact(async (tx) => {
      if (oldest) {
        await steps.record(tx, customer, oldest.text ?? "");
        tx.delete(oldest.key);
      }
      tx.ack("customers", job);
      const [next] = await tx.list(inbox(customer), { limit: 1 });
      if (next) tx.pushJob("customers", customer, customer);
    });
  }
  return client.work("customers", handle, options);
}
