/** `text` is absent if the value is not UTF-8. */
export type KeyValue = {
    key: string;
    text?: string;
    value_base64?: string;
    mod_revision: number;
    version: number;
};
export type Change = KeyValue & {
    type: "put" | "delete";
};
/** Pass `revision` to `watch` to get every later change. */
export type Listing = {
    kvs: KeyValue[];
    revision: number;
};
export type Lock = {
    lock: string;
    token: number;
    lease: string;
};
/** A lock that `Client.hold` renews. */
export type HeldLock = {
    /** Pass it as a fence to `Client.txn`. */
    readonly lock: Lock;
    /** Aborts before the lock can expire, unless the event loop is blocked. It also aborts at the release. */
    readonly signal: AbortSignal;
    /** Like `signal.aborted`, but it reads the clock, so it is also correct while the event loop is blocked. */
    readonly lost: boolean;
};
export type Message = {
    id: string;
    text?: string;
    value_base64: string;
    attempts: number;
};
export type Compare = {
    key: string;
} & ({
    text: string;
} | {
    version: number;
} | {
    mod_revision: number;
});
export type Op = {
    put: {
        key: string;
        text: string;
    };
} | {
    get: {
        key: string;
    };
} | {
    delete: {
        key: string;
    };
} | {
    push: {
        queue: string;
        text: string;
    };
} | {
    ack: {
        queue: string;
        id: string;
    };
};
export type TxnResult = {
    succeeded: boolean;
    revision: number;
    results: {
        get?: {
            kv: KeyValue | null;
        };
    }[];
};
type Params = Record<string, string | number | undefined>;
/**
 * A failed request. If the reason is "outcome_unknown" or "request_expired", a write may have been applied. With
 * "answer_lost", it was.
 */
export declare class KvdError extends Error {
    readonly reason: string;
    readonly retryable: boolean;
    constructor(reason: string, message: string, retryable?: boolean);
}
/** All durations are in seconds. Connections are pooled by Node's `http.globalAgent` and `https.globalAgent`. */
export declare class Client {
    #private;
    constructor(endpoints: string[], token?: string);
    get(key: string): Promise<KeyValue | undefined>;
    /** Returns all keys with a prefix in order, from one snapshot. */
    list(prefix: string): Promise<Listing>;
    put(key: string, text: string, ttl?: number): Promise<{
        revision: number;
    }>;
    /** Writes a key only if it has this revision, where 0 means absent. Returns the new revision, or else undefined. */
    compareAndSwap(key: string, text: string, revision: number, ttl?: number): Promise<{
        revision: number;
    } | undefined>;
    delete(key: string): Promise<{
        deleted: number;
    }>;
    increment(key: string, add?: number): Promise<{
        number: number;
    }>;
    txn(then: Op[], options?: {
        compares?: Compare[];
        fences?: Lock[];
    }): Promise<TxnResult>;
    /** The lock is lost unless it is renewed within ttl. */
    lock(name: string, ttl: number, wait?: number): Promise<Lock>;
    renew(lock: Lock): Promise<void>;
    unlock(lock: Lock): Promise<void>;
    /**
     * Acquires a lock, renews it while work runs, and releases it. Stop working when the signal aborts. If the lock was
     * lost, the result is a KvdError with the reason "lock_lost", or the error that work has thrown.
     */
    hold<T>(name: string, ttl: number, wait: number, work: (held: HeldLock) => T | Promise<T>): Promise<T>;
    push(queue: string, text: string): Promise<void>;
    pop(queue: string, wait?: number): Promise<Message | undefined>;
    ack(queue: string, message: Message): Promise<void>;
    /** Returns a message to its queue, which delivers it again after the delay. */
    nack(queue: string, message: Message, delay?: number): Promise<void>;
    /** Yields every change after a revision once, in order. Once connected, it retries until a permanent error. */
    watch(prefix: string, after: number): AsyncGenerator<Change>;
    /** Retries on other nodes. All attempts share an idempotency key, so a write is applied at most once. */
    request<T>(method: string, route: string, params?: Params, body?: string): Promise<T>;
}
export {};
