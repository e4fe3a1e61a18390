// Queues orders, bills them in fenced transactions, and prints the invoices from a watch.
// usage: node dist/orders.js [ENDPOINT...]

import { Client, type Lock, type Message } from "kvd";

const ORDERS = 10;

const endpoints = process.argv.slice(2);
const client = new Client(endpoints.length > 0 ? endpoints : ["http://127.0.0.1:7402"], process.env.KVD_TOKEN);

async function printInvoices(after: number): Promise<void> {
  let count = 0;
  for await (const invoice of client.watch("invoices/", after)) {
    console.log(invoice.key, invoice.text);
    if (++count === ORDERS) return;
  }
}

/** Writes the invoice and acknowledges the order atomically, unless the lock has been lost. */
async function bill(lock: Lock, order: Message): Promise<void> {
  const result = await client.txn(
    [{ put: { key: `invoices/${order.text}`, text: "billed" } }, { ack: { queue: "orders", id: order.id } }],
    { fences: [lock] },
  );
  if (!result.succeeded) throw new Error(`order ${order.text} was redelivered to another consumer`);
}

const lock = await client.lock("billing", 30, 30);
const { revision } = await client.put("billing/worker", "typescript", 60);
const watcher = printInvoices(revision);

for (let i = 0; i < ORDERS; i++) {
  const { number } = await client.increment("last-order");
  await client.push("orders", String(number));
}
for (let order = await client.pop("orders"); order; order = await client.pop("orders")) {
  await client.renew(lock);
  await bill(lock, order);
}

await watcher;
await client.unlock(lock);
