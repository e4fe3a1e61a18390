// Decides where a worker for a prefix pops next. One search finds shards with jobs, and those take turns with all free
// handlers. docs/internals/queues.md explains the rules.

import { atTime } from "./scope.js";
import type { Batch, Source } from "./waits.js";

/** When a pop is overdue. A shard that is always slower gets twice its latency. */
const MIN_PATIENCE_MS = 500;
/** How often a busy worker searches. Otherwise its queues would seem to have no worker. */
const PRESENCE_INTERVAL_MS = 5_000;
/** Follows a search that has found only a shard whose pop is in flight. */
const SEARCH_PAUSE_MS = 250;

/** A shard from which a worker gets jobs. It is ready if a pop would probably get some. */
type Feed = Source & { state: "empty" | "ready" | "popping"; latencyMs: number };

export class Feeds {
  readonly #find: () => Promise<Source | undefined>;
  readonly #onChange: () => void;

  /** The one that has gone longest without a pop comes first. */
  #inTurn: Feed[] = [];
  /** Precedes them all. */
  #kept?: Feed;
  #lastPop?: { feed: Feed; isOverdue: boolean };
  #isSearching = false;
  #isClosed = false;
  #cancelNextSearch = () => {};

  /** find must not throw. */
  constructor(find: () => Promise<Source | undefined>, onChange: () => void) {
    this.#find = find;
    this.#onChange = onChange;
  }

  get isReady(): boolean {
    return this.#inTurn.some(({ state }) => state === "ready");
  }

  get isPopping(): boolean {
    return this.#inTurn.some(({ state }) => state === "popping");
  }

  /** Whether the last pop should give up its handlers to another feed. */
  get isOverdue(): boolean {
    return this.#lastPop?.isOverdue ?? false;
  }

  /** Ends the searches. */
  close(): void {
    this.#isClosed = true;
    this.#cancelNextSearch();
  }

  /** Starts a search, unless one is in flight. Each schedules the next. */
  async search(): Promise<void> {
    if (this.#isSearching) return;
    this.#cancelNextSearch();
    this.#isSearching = true;
    let found: Source | undefined;
    while (!found && !this.#isClosed) found = await this.#find();
    this.#isSearching = false;
    if (!found || this.#isClosed) return;

    const { shard, source } = found;
    let feed = this.#inTurn.find((known) => known.shard === shard);
    if (!feed) {
      feed = { shard, source, state: "ready", latencyMs: 0 };
      this.#inTurn.unshift(feed);
    }
    if (feed.state !== "popping") {
      feed.source = source;
      feed.state = "ready";
    }
    const pauseMs = feed.state === "ready" ? PRESENCE_INTERVAL_MS : SEARCH_PAUSE_MS;
    this.#cancelNextSearch = atTime(performance.now() + pauseMs, () => this.search());
    this.#onChange();
  }

  /** Pops from the feed whose turn it is. One must be ready, and neither function may throw. */
  async pop(
    count: number,
    send: (source: number) => Promise<Batch | undefined>,
    receive: (batch?: Batch) => void,
  ): Promise<void> {
    const feed = this.#kept ?? (this.#inTurn.find(({ state }) => state === "ready") as Feed);
    this.#kept = undefined;
    this.#inTurn = [...this.#inTurn.filter((other) => other !== feed), feed];
    feed.state = "popping";
    const pop = { feed, isOverdue: false };
    this.#lastPop = pop;

    const started = performance.now();
    const cancelTimer = atTime(started + Math.max(MIN_PATIENCE_MS, 2 * feed.latencyMs), () => {
      pop.isOverdue = true;
      void this.search();
      this.#onChange();
    });
    const batch = await send(feed.source);
    cancelTimer();

    if (batch) feed.latencyMs = performance.now() - started;
    feed.state = batch?.messages.length === count && batch.shard === feed.shard ? "ready" : "empty";
    receive(batch);
    void this.search();
    this.#onChange();
  }

  /** Lets the worker return for a suspect that it has given back. The jobs of other shards would make it busy again. */
  keepTurn(): void {
    this.#kept = this.#lastPop?.feed;
    if (this.#kept) this.#kept.state = "ready";
  }
}
