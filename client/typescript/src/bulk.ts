// The calls on many messages, which take as many requests as they need.

import { invalid, isAll, toCount, toName, toParams, toRoute } from "./arguments.js";
import type { Call, Cluster } from "./cluster.js";
import type {
  BulkOptions,
  CallOptions,
  CanceledMessages,
  CancelOptions,
  DeadLetters,
  Depth,
  EndedDeadLetters,
} from "./types.js";

/** The limit on the IDs in one request. */
const MAX_IDS = 10_000;
/** The messages that one request of a purge deletes. It has to end before its idempotency key expires. */
const PURGE_LIMIT = 50_000;

export function toMessageId(message: unknown): string {
  return toName("an ID", typeof message === "object" && message !== null && "id" in message ? message.id : message);
}

export async function cancelMany(
  cluster: Cluster,
  queue: string,
  ids: unknown,
  options: CancelOptions & BulkOptions,
): Promise<CanceledMessages> {
  const params = toParams(options, "running", "upToRevision");
  const call = { method: "POST", route: toRoute("queues", queue, "cancel"), params };
  const parts = await sendEach<CanceledMessages>(cluster, call, splitIds(ids), options);
  const changed = parts.flatMap((part) => part.changed ?? []);
  return {
    canceled: parts.reduce((sum, part) => sum + part.canceled, 0),
    in_flight: parts.flatMap((part) => part.in_flight),
    ...(changed.length > 0 && { changed }),
  };
}

export async function endDeadLetters(
  cluster: Cluster,
  queue: string,
  action: "retry" | "drop",
  ids: DeadLetters,
  options: BulkOptions,
): Promise<EndedDeadLetters> {
  const params = toParams(options, "upToRevision");
  const call = { method: "POST", route: toRoute("queues", queue, "dead", action), params };
  const parts = await sendEach<EndedDeadLetters>(cluster, call, isAll(ids) ? [ids] : splitIds(ids), options);
  return {
    count: parts.reduce((sum, part) => sum + part.count, 0),
    name_in_use: parts.flatMap((part) => part.name_in_use),
  };
}

/** The requests share a timeout that the application has set. Otherwise each has the default. */
export async function purge(cluster: Cluster, queue: string, options: CallOptions): Promise<number> {
  const call = { method: "POST", route: toRoute("queues", queue, "purge"), params: toParams(options), isBulk: true };
  const limited = { ...call, headers: { "Purge-Limit": String(PURGE_LIMIT) } };
  const shared = options.timeout !== undefined || cluster.hasTimeout ? cluster.scope(options) : undefined;
  const send = <T>(request: Call) => cluster.send<T>(request, shared ?? cluster.scope(options));

  let { purged } = await send<{ purged: number }>(limited);
  if (purged < PURGE_LIMIT) return purged;
  // The depth bounds the number of requests, so that producers cannot prolong the purge.
  const { waiting, delayed, taken, dead } = await send<Depth>({ method: "GET", route: toRoute("queues", queue) });
  for (let left = waiting + delayed + taken + dead; left >= PURGE_LIMIT; left -= PURGE_LIMIT) {
    purged += (await send<{ purged: number }>(limited)).purged;
  }
  return purged + (await send<{ purged: number }>(call)).purged;
}

function splitIds(messages: unknown): object[] {
  if (!Array.isArray(messages)) throw invalid("the list of IDs", messages, "an array of messages or IDs");
  const ids = Array.from(messages, toMessageId);
  const selections: object[] = [];
  while (ids.length > 0) selections.push({ ids: ids.splice(0, MAX_IDS) });
  return selections;
}

/** The requests share one timeout. */
async function sendEach<T>(cluster: Cluster, call: Call, selections: object[], options: BulkOptions): Promise<T[]> {
  const { upToRevision } = options;
  const limit = upToRevision === undefined ? {} : { up_to_revision: toCount("upToRevision", upToRevision) };
  const scope = cluster.scope(options);
  const parts: T[] = [];
  for (const selection of selections) {
    const body = Buffer.from(JSON.stringify({ ...selection, ...limit }));
    parts.push(await cluster.send<T>({ ...call, body, isBulk: true }, scope));
  }
  return parts;
}
