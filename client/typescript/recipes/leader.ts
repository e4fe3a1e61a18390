import { setTimeout as sleep } from "node:timers/promises";
import { type Client, type HeldLock, hasReason, type Ticket } from "kvd";

type Candidate = { owner: string; signal: AbortSignal; lead(held: HeldLock): Promise<void> };

/** Calls lead in each term of this candidate. Its writes are fenced, and it must end when held.signal aborts. */
export async function campaign(client: Client, name: string, { owner, signal, lead }: Candidate): Promise<void> {
  let reported = "";
  while (!signal.aborted) {
    try {
      await client.hold(name, { ttl: "10s", wait: Infinity, owner, signal }, lead);
      reported = "";
    } catch (error) {
      if (error === signal.reason) return;
      if (!hasReason(error, "lock_lost", "fenced", "unavailable", "outcome_unknown")) throw error;
      if (String(error) !== reported) console.error("campaign for %s: %s", name, String(error));
      reported = String(error);
      await sleep(1000);
    }
  }
}

/** Calls elected with the current leader, and with each new one. */
export async function follow(client: Client, name: string, signal: AbortSignal, elected: (leader: Ticket) => void) {
  for await (const leader of client.observe(name, { signal })) {
    if (leader) elected(leader);
  }
}
