import type { Client } from "kvd";

/** Moves an amount between two accounts, or throws and changes nothing. */
export function transfer(client: Client, from: string, to: string, amount: number): Promise<void> {
  return client.transact(async (tx) => {
    const balance = async (key: string) => BigInt((await tx.get(key))?.text ?? 0);

    const available = await balance(from);
    if (available < amount) throw new RangeError(`${from} has only ${available}`);
    tx.put(from, String(available - BigInt(amount)));
    tx.put(to, String((await balance(to)) + BigInt(amount)));
  });
}
