// A client for kvd's HTTP API, for text keys and values. It needs Node.js 20 and no packages. Install it with npm, or
// copy kvd.ts. The files in lib/ are generated from kvd.ts by "npm run generate".
import { randomUUID } from "node:crypto";
import * as http from "node:http";
import * as https from "node:https";
import { setTimeout as sleep } from "node:timers/promises";
const REQUEST_TIMEOUT_MS = 5_000; // per attempt, in addition to any wait
const RETRY_TIMEOUT_MS = 45_000; // in addition to any wait; kvd honors an idempotency key for at least a minute
const MAX_TIMER_MS = 2 ** 31 - 1; // a longer timer fires immediately
// Fractions of a lock's TTL.
const RENEW_AFTER = 1 / 3;
const RENEWAL_TIMEOUT = 1 / 5; // per attempt, so that an unreachable node leaves time to try others
const LOST_AFTER = 0.9; // the rest allows for clock drift, and for the holder to stop
/**
 * A failed request. If the reason is "outcome_unknown" or "request_expired", a write may have been applied. With
 * "answer_lost", it was.
 */
export class KvdError extends Error {
    reason;
    retryable;
    constructor(reason, message, retryable = false) {
        super(`${reason}: ${message}`);
        this.reason = reason;
        this.retryable = retryable && reason !== "answer_lost"; // the write was applied
    }
}
/** An attempt that failed before a node could read the request. */
class NotSentError extends KvdError {
}
/** A rejection that says nothing about earlier attempts, such as one for a token that has just expired. */
class InconclusiveError extends KvdError {
}
/** All durations are in seconds. Connections are pooled by Node's `http.globalAgent` and `https.globalAgent`. */
export class Client {
    #endpoints;
    #headers;
    #current = 0;
    constructor(endpoints, token) {
        if (endpoints.length === 0 || !endpoints.every((endpoint) => /^https?:\/\//.test(endpoint))) {
            throw new TypeError("endpoints must be URLs, such as http://127.0.0.1:7402");
        }
        const bearer = token?.trim() ?? "";
        if (!/^[ -~]*$/.test(bearer))
            throw new TypeError("the token must be one line of ASCII text");
        this.#endpoints = endpoints.map((endpoint) => new URL(endpoint));
        this.#headers = { Accept: "application/json", ...(bearer ? { Authorization: `Bearer ${bearer}` } : {}) };
    }
    async get(key) {
        try {
            return await this.request("GET", "keys", { key });
        }
        catch (error) {
            if (error instanceof KvdError && error.reason === "not_found")
                return undefined;
            throw error;
        }
    }
    /** Returns all keys with a prefix in order, from one snapshot. */
    async list(prefix) {
        let page = await this.request("GET", "keys", { prefix });
        const { kvs, revision } = page;
        while (page.next_token) {
            page = await this.request("GET", "keys", { prefix, token: page.next_token });
            kvs.push(...page.kvs);
        }
        return { kvs, revision };
    }
    put(key, text, ttl) {
        return this.request("PUT", "keys", { key, ttl }, text);
    }
    /** Writes a key only if it has this revision, where 0 means absent. Returns the new revision, or else undefined. */
    async compareAndSwap(key, text, revision, ttl) {
        const headers = revision === 0 ? { "If-None-Match": "*" } : { "If-Match": `"${revision}"` };
        try {
            return await this.#retry({ method: "PUT", route: "keys", params: { key, ttl }, body: text, headers });
        }
        catch (error) {
            if (error instanceof KvdError && error.reason === "condition_failed")
                return undefined;
            throw error;
        }
    }
    delete(key) {
        return this.request("DELETE", "keys", { key });
    }
    increment(key, add = 1) {
        return this.request("POST", "keys", { key, add });
    }
    txn(then, options = {}) {
        const fences = options.fences?.map(({ lock, token }) => ({ lock, token }));
        return this.request("POST", "txn", {}, JSON.stringify({ if: options.compares, then, fences }));
    }
    /** The lock is lost unless it is renewed within ttl. */
    lock(name, ttl, wait = 0) {
        return this.request("POST", path("locks", name), { ttl, wait });
    }
    async renew(lock) {
        await this.request("POST", path("leases", lock.lease));
    }
    async unlock(lock) {
        await this.request("DELETE", path("locks", lock.lock), { token: lock.token });
    }
    /**
     * Acquires a lock, renews it while work runs, and releases it. Stop working when the signal aborts. If the lock was
     * lost, the result is a KvdError with the reason "lock_lost", or the error that work has thrown.
     */
    async hold(name, ttl, wait, work) {
        const ttlMs = 1000 * ttl;
        let started = performance.now();
        const lock = await this.lock(name, ttl, wait);
        if (performance.now() - started > ttlMs * RENEW_AFTER) {
            // The TTL began at an unknown time during the wait. A renewal gives it a known start.
            const granted = new Holder(lock, performance.now() + ttlMs);
            started = await this.#renew(granted, ttlMs);
            granted.setDeadline(-Infinity);
        }
        const held = new Holder(lock, started + ttlMs * LOST_AFTER);
        const renewer = this.#keepRenewing(held, ttlMs, started);
        let result;
        let wasHeld;
        try {
            held.signal.throwIfAborted();
            result = await work(held);
        }
        catch (error) {
            // Node's own functions wrap the reason of an aborted signal.
            throw held.lost && error instanceof Error && error.cause === held.signal.reason ? error.cause : error;
        }
        finally {
            wasHeld = await this.#release(held, ttlMs);
            await renewer;
        }
        if (!wasHeld)
            throw held.signal.reason;
        return result;
    }
    async push(queue, text) {
        await this.request("POST", path("queues", queue), {}, text);
    }
    pop(queue, wait = 0) {
        return this.request("POST", path("queues", queue, "pop"), { wait });
    }
    async ack(queue, message) {
        await this.request("DELETE", path("queues", queue, message.id));
    }
    /** Returns a message to its queue, which delivers it again after the delay. */
    async nack(queue, message, delay) {
        await this.request("POST", path("queues", queue, message.id, "nack"), { delay });
    }
    /** Yields every change after a revision once, in order. Once connected, it retries until a permanent error. */
    async *watch(prefix, after) {
        let node = this.#current;
        let revision = after + 1;
        let wasSent = false;
        for (let attempts = 1;; attempts++) {
            try {
                // A healthy node reports progress every second, so the timeout detects one that is unreachable.
                const call = { method: "GET", route: "watch", params: { prefix, revision } };
                const response = await this.#open(node, call, REQUEST_TIMEOUT_MS);
                wasSent = true;
                // Only the last event of a revision has an ID, so a partial revision is sent again.
                const pending = [];
                for await (const { id, event, data } of serverSentEvents(response)) {
                    if (event === "error")
                        break; // a permanent one recurs as a status
                    if (event !== "progress")
                        pending.push(JSON.parse(data));
                    if (id) {
                        revision = Number(id) + 1;
                        yield* pending.splice(0);
                    }
                }
            }
            catch (error) {
                if (!isRetryable(error))
                    throw error;
                wasSent ||= !(error instanceof NotSentError);
                if (!wasSent && attempts === this.#endpoints.length)
                    throw error;
            }
            node = this.#failOver(node);
            await backOff(1);
        }
    }
    /** Retries on other nodes. All attempts share an idempotency key, so a write is applied at most once. */
    request(method, route, params = {}, body) {
        return this.#retry({ method, route, params, body });
    }
    /** The timeouts can only shorten the defaults. */
    async #retry(call, timeoutMs = Infinity, attemptTimeoutMs = Infinity) {
        const keyed = { ...call, headers: { ...call.headers, "Idempotency-Key": randomUUID() } };
        const deadline = performance.now() + Math.min(timeoutMs, RETRY_TIMEOUT_MS) + waitMs(call);
        let node = this.#current;
        let mayBeApplied = false;
        let unreachable = 0;
        for (let attempt = 0;; attempt++) {
            try {
                return await readJSON(await this.#open(node, keyed, Math.min(attemptTimeoutMs, REQUEST_TIMEOUT_MS)));
            }
            catch (error) {
                if (mayBeApplied && error instanceof InconclusiveError) {
                    throw new KvdError("outcome_unknown", `a retry failed: ${error.message}`);
                }
                if (!isRetryable(error))
                    throw error;
                node = this.#failOver(node);
                if (error instanceof NotSentError) {
                    unreachable++;
                }
                else {
                    unreachable = 0;
                    mayBeApplied = call.method !== "GET";
                }
                // Only a retry can reveal the outcome of a write that was sent, so it waits for a node to return.
                if (unreachable === this.#endpoints.length && !mayBeApplied)
                    throw error;
                if (mayBeApplied || unreachable === 0)
                    await backOff(attempt);
                if (performance.now() > deadline) {
                    throw new KvdError(mayBeApplied ? "outcome_unknown" : "unavailable", error.message);
                }
            }
        }
    }
    /** Returns the next node. Each request keeps its own position, so concurrent ones cannot make it skip a node. */
    #failOver(failed) {
        const node = (failed + 1) % this.#endpoints.length;
        if (this.#current === failed)
            this.#current = node;
        return node;
    }
    /**
     * Makes one attempt. It does not use fetch, which hides whether a request was sent, and resolves the names "." and
     * ".." in a path even if they are escaped.
     */
    async #open(node, call, timeoutMs) {
        const url = this.#endpoints[node];
        const isTLS = url.protocol === "https:";
        const headers = { ...this.#headers, ...call.headers, "Content-Length": Buffer.byteLength(call.body ?? "") };
        const request = (isTLS ? https : http).request(url, { method: call.method, path: target(call), headers });
        const response = await new Promise((resolve, reject) => {
            let isConnected = false;
            const timeOut = () => request.destroy(new Error("timed out"));
            const connectTimer = setTimeout(timeOut, timeoutMs);
            const onConnect = () => {
                isConnected = true;
                clearTimeout(connectTimer);
                request.setTimeout(timeoutMs + waitMs(call), timeOut);
                request.end(call.body);
            };
            request.on("socket", (socket) => {
                if (socket.connecting)
                    socket.once(isTLS ? "secureConnect" : "connect", onConnect);
                else
                    onConnect();
            });
            request.on("response", resolve);
            request.on("error", (error) => {
                clearTimeout(connectTimer);
                const cause = `${url.host}: ${error.message || error.code}`;
                // With TLS 1.3, the client learns only after it has connected that the node has rejected the handshake.
                const wasSent = isConnected && !/ALERT_.*(CERTIFICATE|UNKNOWN_CA)/.test(error.code ?? "");
                if (wasSent)
                    reject(new KvdError("network", cause, true));
                else
                    reject(new NotSentError("unavailable", `cannot connect to ${cause}`, true));
            });
        });
        const status = response.statusCode ?? 0;
        if (status >= 300)
            throw responseError(status, await readText(response));
        return response;
    }
    async #keepRenewing(held, ttlMs, started) {
        for (let renewed = started; !held.lost;) {
            const delay = Math.min(renewed + ttlMs * RENEW_AFTER - performance.now(), MAX_TIMER_MS);
            await sleep(Math.max(delay, 0), undefined, { signal: held.signal }).catch(() => { }); // #renew notices an abort
            renewed = await this.#renew(held, ttlMs);
            held.setDeadline(renewed + ttlMs * LOST_AFTER);
        }
    }
    /** Returns when the successful attempt began, which is before the TTL restarted, or -Infinity if the lock is lost. */
    async #renew(held, ttlMs) {
        const call = { method: "POST", route: path("leases", held.lock.lease), params: {} };
        for (let node = this.#current; !held.lost; node = this.#failOver(node)) {
            const started = performance.now();
            try {
                await readJSON(await this.#open(node, call, Math.min(ttlMs * RENEWAL_TIMEOUT, REQUEST_TIMEOUT_MS)));
                return started;
            }
            catch (error) {
                if (!isRetryable(error))
                    break;
            }
            await backOff(1);
        }
        return -Infinity;
    }
    /** Returns whether the lock was held until now. If the release fails, the lock expires instead. */
    async #release(held, ttlMs) {
        const leftMs = held.deadline - performance.now();
        held.setDeadline(-Infinity);
        const call = { method: "DELETE", route: path("locks", held.lock.lock), params: { token: held.lock.token } };
        try {
            await this.#retry(call, leftMs, ttlMs * RENEWAL_TIMEOUT);
        }
        catch (error) {
            if (error instanceof KvdError && error.reason === "not_held")
                return false;
        }
        return leftMs > 0;
    }
}
/** Tracks until when a lock is certain to be held, on the clock of performance.now. */
class Holder {
    lock;
    deadline = Infinity;
    #controller = new AbortController();
    #timer;
    constructor(lock, deadline) {
        this.lock = lock;
        this.setDeadline(deadline);
    }
    get signal() {
        return this.#controller.signal;
    }
    get lost() {
        if (performance.now() >= this.deadline)
            this.#lose();
        return this.signal.aborted;
    }
    /** A renewal that succeeds too late does not undo a loss. */
    setDeadline(deadline) {
        if (this.lost)
            return;
        this.deadline = deadline;
        clearTimeout(this.#timer);
        if (!this.lost)
            this.#timer = setTimeout(() => this.#lose(), Math.min(deadline - performance.now(), MAX_TIMER_MS));
    }
    #lose() {
        if (this.signal.aborted)
            return;
        this.deadline = -Infinity;
        clearTimeout(this.#timer);
        const message = `lock ${JSON.stringify(this.lock.lock)} was not renewed in time, or has been released`;
        this.#controller.abort(new KvdError("lock_lost", message));
    }
}
function isRetryable(error) {
    return error instanceof KvdError && error.retryable;
}
function backOff(attempt) {
    return sleep(Math.random() * Math.min(50 * 2 ** attempt, 1000));
}
function waitMs(call) {
    return Math.ceil(1000 * Number(call.params.wait ?? 0));
}
function path(...segments) {
    // Unescaped, "." and ".." would be relative paths.
    return segments.map((s) => (s === "." || s === ".." ? "%2E".repeat(s.length) : encodeURIComponent(s))).join("/");
}
function target({ route, params }) {
    let result = `/v1/${route.replace(/[^!-~]+/g, encodeURIComponent)}`;
    for (const [name, value] of Object.entries(params)) {
        if (value === undefined)
            continue;
        // kvd accepts only whole numbers of seconds.
        const isFraction = ["ttl", "wait", "delay"].includes(name) && typeof value === "number" && value % 1 !== 0;
        const text = isFraction ? `${Math.ceil(1000 * value)}ms` : value;
        result += `${result.includes("?") ? "&" : "?"}${encodeURIComponent(name)}=${encodeURIComponent(text)}`;
    }
    return result;
}
function responseError(status, text) {
    const error = text.startsWith('{"error":{') ? JSON.parse(text).error : {}; // a proxy's errors are not JSON
    const { reason = "http", message = text } = error;
    if ([502, 503, 504].includes(status))
        return new KvdError(reason, message, true);
    if (reason === "http" || [401, 403, 500].includes(status))
        return new InconclusiveError(reason, message);
    return new KvdError(reason, message);
}
/** The connection is reused only if the caller reads all chunks, and is closed otherwise. */
async function* chunks(response) {
    try {
        yield* response.setEncoding("utf8");
    }
    catch (error) {
        throw new KvdError("network", `the response is incomplete: ${error}`, true);
    }
}
async function readText(response) {
    let text = "";
    for await (const chunk of chunks(response))
        text += chunk;
    return text;
}
async function readJSON(response) {
    const text = await readText(response);
    try {
        return response.statusCode === 204 ? undefined : JSON.parse(text);
    }
    catch (error) {
        throw new KvdError("network", `the response is incomplete or not JSON: ${error}`, true);
    }
}
async function* serverSentEvents(response) {
    let partial = "";
    for await (const chunk of chunks(response)) {
        const events = (partial + chunk).split("\n\n");
        partial = events.pop() ?? "";
        for (const event of events) {
            yield Object.fromEntries(event.split("\n").map((line) => line.split(/: (.*)/s, 2)));
        }
    }
}
