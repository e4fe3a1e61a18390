import { type Client, hasReason } from "kvd";

export async function createSession(client: Client, key: string, data: string, ttl: number): Promise<void> {
  await client.put(key, data, { ttl });
}

/** Returns the data of a session and extends it, or returns undefined if it has expired. */
export async function loadSession(client: Client, key: string, ttl: number): Promise<string | undefined> {
  const session = await client.get(key);
  if (!session) return undefined;

  // Each renewal copies the value, so renew only after half the TTL.
  const isDue = (session.left_ms ?? 0) < (1000 * ttl) / 2;
  if (isDue && !(await client.setTtl(key, ttl))) return undefined;
  return session.text;
}

/** Returns false if the session has expired. Without ifExists, this would recreate it as a permanent key. */
export async function saveSession(client: Client, key: string, data: string): Promise<boolean> {
  try {
    await client.put(key, data, { keepTtl: true, ifExists: true });
    return true;
  } catch (error) {
    if (hasReason(error, "condition_failed")) return false;
    throw error;
  }
}
