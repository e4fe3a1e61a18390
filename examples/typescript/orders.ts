// Queues orders, bills them under a lock, and prints the invoices from a watch.
// usage: node dist/orders.js [ENDPOINT...]

import { Client, type Message } from "kvd";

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

/** Writes the invoice and acknowledges the order atomically. Under the lock, it fails once that is lost. */
async function bill(order: Message): Promise<void> {
  const result = await client.txn([
    { put: { key: `invoices/${order.text}`, text: "billed" } },
    { ack: { queue: "orders", id: order.id } },
  ]);
  if (!result.succeeded) throw new Error(`order ${order.text} was redelivered to another consumer`);
}

const { revision } = await client.put("billing/worker", "typescript", 60);
const watcher = printInvoices(revision);

for (let i = 0; i < ORDERS; i++) {
  const { number } = await client.increment("last-order");
  await client.push("orders", String(number));
}
await client.hold("billing", { wait: 30 }, async () => {
  for (let order = await client.pop("orders"); order; order = await client.pop("orders")) await bill(order);
});

await watcher;
