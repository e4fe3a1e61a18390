import type { Client, Duration, Integer } from "kvd";

/** Counts a request, and returns its number within the current window. Reject it if that exceeds your limit. */
export async function countRequest(client: Client, key: string, window: Duration): Promise<Integer> {
  // Unlike ttl, ensureTtl also repairs a counter that a reset or a late refund has left without a TTL.
  const { number } = await client.increment(key, 1, { ensureTtl: window });
  return number;
}
