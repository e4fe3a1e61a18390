import { type Client, hasReason } from "kvd";

type Config = ReadonlyMap<string, string | undefined>;

/** Yields all settings under a prefix, at the start and after each transaction that changes them. */
export async function* watchConfig(client: Client, prefix: string, signal: AbortSignal): AsyncGenerator<Config> {
  while (!signal.aborted) {
    const { kvs, revision } = await client.list(prefix);
    const config = new Map(kvs.map(({ key, text }) => [key, text]));
    yield new Map(config);

    try {
      for await (const { changes } of client.watchRevisions(prefix, { after: revision, signal })) {
        for (const change of changes) {
          if (change.type === "put") config.set(change.key, change.text);
          else config.delete(change.key);
        }
        yield new Map(config);
      }
    } catch (error) {
      // After a long disconnect, the missed changes are gone. Start again from a new listing.
      if (!hasReason(error, "compacted")) throw error;
    }
  }
}
