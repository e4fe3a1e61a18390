import { type Client, type Duration, hasReason, type Job } from "kvd";

/**
 * Reserves an item until the timeout. Returns false if the product is sold out.
 * If the order exists, even as an expired one, it reserves nothing and returns true.
 */
export async function placeOrder(client: Client, order: string, product: string, timeout: Duration): Promise<boolean> {
  try {
    await client.transact(async (tx) => {
      if (await tx.get(`app/orders/${order}`)) return; // the order was submitted twice
      tx.increment(`app/stock/${product}`, -1, { min: 0 });
      tx.put(`app/orders/${order}`, "unpaid");
      tx.pushJob("timeouts", order, JSON.stringify({ order, product }), { delay: timeout });
    });
    return true;
  } catch (error) {
    if (hasReason(error, "out_of_bounds")) return false;
    throw error;
  }
}

/** Returns false if a worker has taken the timeout job. For an order that exists, the result is final. */
export function payOrder(client: Client, order: string): Promise<boolean> {
  return client.transact(async (tx) => {
    const status = (await tx.get(`app/orders/${order}`))?.text;
    if (status !== "unpaid") return status === "paid";
    const isInTime = await tx.cancelJob("timeouts", order);
    tx.put(`app/orders/${order}`, isInTime ? "paid" : "late");
    return isInTime;
  });
}

/** Run it with client.work("timeouts", (job) => expireOrder(client, job)), without maxAttempts. */
export function expireOrder(client: Client, job: Job): Promise<void> {
  const { order, product } = JSON.parse(job.text ?? "");
  return client.transact(async (tx) => {
    // A job that was restored or pushed again must neither expire a paid order nor restock twice.
    const status = (await tx.get(`app/orders/${order}`))?.text;
    if (status === "unpaid" || status === "late") {
      tx.increment(`app/stock/${product}`);
      tx.put(`app/orders/${order}`, "expired");
    }
    tx.ack("timeouts", job);
  });
}
