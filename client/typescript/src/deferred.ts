// The results of a transaction's writes. Used before the commit, they give the truth or throw.

import { KvdError } from "./errors.js";
import type { Deferred, JobPush } from "./types.js";

type Run = { readonly isCommitted: boolean; readonly hasEnded: boolean };
type Then<T> = (resolve: (value: T) => void, reject: (error: unknown) => void) => void;

/** A value that is known once the transaction has committed. */
export class CommitResult<T> implements Deferred<T> {
  readonly #run: Run;
  #value?: T;

  constructor(run: Run) {
    this.#run = run;
  }

  set(value: T): void {
    this.#value = value;
  }

  get value(): T {
    if (!this.#run.isCommitted) {
      throw new TypeError("the transaction has not committed: read this value after transact has returned it");
    }
    if (this.#value === undefined) {
      throw new KvdError("answer_lost", "the transaction has committed, but this result is no longer available");
    }
    return this.#value;
  }

  [Symbol.toPrimitive](): T {
    return this.value;
  }

  toJSON(): T {
    return this.value;
  }
}

/**
 * Tells an await of a result from an async function that returns it. Both call its `then`, but only the return settles
 * the function's promise in the same step, so that its reaction runs between two microtasks around that step.
 */
export class AwaitTracker {
  /** The result that is being delivered. */
  delivering?: object;
  /** How often a sum has been awaited or returned. */
  sums = 0;

  deliver(result: object, resolve: () => void): void {
    queueMicrotask(() => {
      this.delivering = result;
    });
    try {
      resolve();
    } finally {
      queueMicrotask(() => {
        this.delivering = undefined;
      });
    }
  }
}

/** The result of an increment. No comparison with an object can throw, so its run fails if it has been awaited. */
export class SumResult extends CommitResult<number | bigint> {
  readonly #run: Run;
  readonly #awaits: AwaitTracker;
  #isResolving = false;

  constructor(run: Run, awaits: AwaitTracker) {
    super(run);
    this.#run = run;
    this.#awaits = awaits;
  }

  get then(): Then<this> | undefined {
    if (this.#isResolving || this.#run.hasEnded) return undefined;
    return (resolve) => {
      this.#awaits.sums++;
      this.#isResolving = true;
      this.#awaits.deliver(this, () => resolve(this));
      this.#isResolving = false;
    };
  }
}

/** The result of a named push or a put. It reads the job only if it is awaited, so that other pushes do not conflict. */
export class PushResult<T> implements JobPush<T> {
  readonly committed: CommitResult<T>;
  readonly #run: Run;
  readonly #awaits: AwaitTracker;
  readonly #predict: () => Promise<T>;

  constructor(run: Run, awaits: AwaitTracker, predict: () => Promise<T>) {
    this.committed = new CommitResult(run);
    this.#run = run;
    this.#awaits = awaits;
    this.#predict = predict;
  }

  get value(): T {
    return this.committed.value;
  }

  then<A = T, B = never>(
    onResult?: ((pushed: T) => A | PromiseLike<A>) | null,
    onError?: ((error: unknown) => B | PromiseLike<B>) | null,
  ): Promise<A | B> {
    const outcome = this.#run.isCommitted ? Promise.resolve().then(() => this.value) : this.#predict();
    return outcome.then((pushed) => {
      let result = pushed as A | PromiseLike<A>;
      this.#awaits.deliver(this, () => {
        if (onResult) result = onResult(pushed);
      });
      return result;
    }, onError);
  }

  [Symbol.toPrimitive](): T {
    return this.value;
  }

  toJSON(): T {
    return this.value;
  }
}

/** The result of a cancel. A promise is always truthy, so its run fails unless it is awaited. */
export class CancelResult extends Promise<boolean> {
  isAwaited = false;

  static override get [Symbol.species]() {
    return Promise;
  }

  override then<A = boolean, B = never>(
    onResult?: ((canceled: boolean) => A | PromiseLike<A>) | null,
    onError?: ((error: unknown) => B | PromiseLike<B>) | null,
  ): Promise<A | B> {
    this.isAwaited = true;
    return super.then(onResult, onError);
  }
}
