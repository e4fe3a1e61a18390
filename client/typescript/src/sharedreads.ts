// Lets the concurrent reads of a transaction share a request.

import { setImmediate as nextTurn } from "node:timers/promises";

/** Reads each item once. The items that are wanted in one turn of the event loop share a request. */
export class SharedReads<T> {
  readonly #fetch: (items: string[]) => Promise<T[]>;
  readonly #reads = new Map<string, Promise<T>>();
  #batch?: { items: string[]; found: Promise<T[]> };

  constructor(fetch: (items: string[]) => Promise<T[]>) {
    this.#fetch = fetch;
  }

  /** Adds an item that the caller has read and validates itself. */
  remember(item: string, found: T): void {
    if (!this.#reads.has(item)) this.#reads.set(item, Promise.resolve(found));
  }

  read(item: string): Promise<T> {
    const read = this.#reads.get(item) ?? this.#enqueue(item);
    this.#reads.set(item, read);
    return read;
  }

  async #enqueue(item: string): Promise<T> {
    this.#batch ??= this.#newBatch();
    const { items, found } = this.#batch;
    const index = items.push(item) - 1;
    return (await found)[index] as T;
  }

  #newBatch(): { items: string[]; found: Promise<T[]> } {
    const items: string[] = [];
    const found = nextTurn().then(() => {
      this.#batch = undefined;
      return this.#fetch(items);
    });
    return { items, found };
  }
}
