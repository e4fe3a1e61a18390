// Code generated from kvd's client/typescript/src by "npm run generate". DO NOT EDIT.

import { isUtf8 } from "node:buffer";
import { inspect, types } from "node:util";
import { setMaxListeners } from "node:events";
import { setTimeout as sleep, setImmediate as nextTurn } from "node:timers/promises";
import { AsyncLocalStorage } from "node:async_hooks";
import * as http from "node:http";
import * as https from "node:https";
import { randomInt } from "node:crypto";
import { hostname } from "node:os";
// Keys are bytes, and other APIs can write keys that are not UTF-8. In the string of such a key, each invalid byte is a
// lone surrogate from U+DC80 to U+DCFF, as in Python's surrogateescape.
const ESCAPE_BASE = 0xdc00;
function isWellFormed(text) {
    return !/\p{Surrogate}/u.test(text);
}
function keyBytes(key) {
    if (isWellFormed(key))
        return Buffer.from(key);
    const encode = (char) => isWellFormed(char) ? Buffer.from(char) : Buffer.of(char.charCodeAt(0) - ESCAPE_BASE);
    return Buffer.concat([...key].map(encode));
}
function keyText(key) {
    let text = "";
    for (let start = 0; start < key.length;) {
        const char = [1, 2, 3, 4].map((length) => key.subarray(start, start + length)).find((part) => isUtf8(part));
        text += char?.toString() ?? String.fromCharCode(ESCAPE_BASE + key.readUInt8(start));
        start += char?.length ?? 1;
    }
    return text;
}
/** Orders keys by their bytes, as kvd does. JavaScript orders strings by UTF-16 code units. */
function compareKeys(a, b) {
    return keyBytes(a).compare(keyBytes(b));
}
function percentEncode(text) {
    return isWellFormed(text) ? encodeURIComponent(text) : keyBytes(text).toString("hex").replace(/../g, "%$&");
}
// Converts the JSON of the HTTP API to results.
// JSON.parse would round these. Within a string, the quotes would be escaped, so it matches only the field of a sum.
const LONG_SUM = /"number":\s*(-?\d{16,})/g;
/** Returns a number if that is exact. */
function narrowed(integer) {
    return Number.isSafeInteger(Number(integer)) ? Number(integer) : integer;
}
/** Parses a response. Sums are exact, `value` is bytes, and `key` is also set wherever there is `key_base64`. */
function parseResponse(json) {
    const response = JSON.parse(json.replace(LONG_SUM, '"number":"$1"'));
    decodeFields(response);
    return response;
}
function decodeFields(data) {
    if (typeof data !== "object" || data === null)
        return;
    for (const field of Object.values(data))
        decodeFields(field);
    const record = data;
    const { key_base64, value_base64, text, number } = record;
    if (typeof key_base64 === "string")
        record.key ??= keyText(Buffer.from(key_base64, "base64"));
    // A response may have a value in only one of its two encodings.
    if (typeof value_base64 === "string") {
        const value = Buffer.from(value_base64, "base64");
        record.value = value;
        if (text === undefined && isUtf8(value))
            record.text = value.toString();
    }
    else if (typeof text === "string") {
        const value = Buffer.from(text);
        record.value = value;
        record.value_base64 = value.toString("base64");
    }
    if (typeof number === "string")
        record.number = narrowed(BigInt(number));
}
/** Makes the use of a result that kvd could not return an error. `results[0]?.get?.kv` would look like a missing key. */
function guardMissingResults(txn) {
    for (const result of txn.results ?? []) {
        if (!result.error)
            continue;
        const get = () => {
            throw new KvdError("answer_lost", `the operation was executed, but its result is missing: ${result.error}`);
        };
        for (const kind of ["get", "put", "delete", "range", "increment"])
            Object.defineProperty(result, kind, { get });
    }
    return txn;
}
const MAX_RETRY_AFTER_MS = 60_000; // so that a wrong header or clock cannot stall a worker
/**
 * A failed request. If the reason is "outcome_unknown" or "request_expired", a write may have been applied. With
 * "answer_lost", it was.
 */
export class KvdError extends Error {
    name = "KvdError";
    reason;
    retryable;
    /** The revision of the key whose condition has failed, or the oldest one that is not compacted. */
    revision;
    /** The counter that is out of bounds, or a key on which a transaction has conflicted. */
    key;
    constructor(reason, message, retryable = false, revision, key) {
        super(`${reason}: ${message}`);
        this.reason = reason;
        this.retryable = retryable && reason !== "answer_lost"; // the write was applied
        this.revision = revision;
        this.key = key;
    }
}
/** An attempt that failed before a node could read the request. */
class NotSentError extends KvdError {
}
/** An attempt that has no complete response. */
class NetworkError extends KvdError {
    constructor(message) {
        super("network", message, true);
    }
}
/** An attempt that the client has given up on. */
class AbandonedError extends NetworkError {
}
/** A wait whose connection the client has closed before a proxy would. Nothing has failed, so it is resent at once. */
class HangUpError extends NetworkError {
    constructor() {
        super("the client has closed a silent connection");
    }
}
/** A rejection that says nothing about earlier attempts, such as for an expired token or a quota that has just filled. */
class InconclusiveError extends KvdError {
}
/** A proxy's status 408 or 429. */
class ThrottledError extends KvdError {
    retryAfterMs;
    /** retryAfter is the header, which has seconds or a date. */
    constructor(reason, message, retryAfter = "") {
        super(reason, message, true);
        const ms = /^\d+$/.test(retryAfter) ? 1000 * Number(retryAfter) : Date.parse(retryAfter) - Date.now();
        this.retryAfterMs = ms > 0 ? Math.min(ms, MAX_RETRY_AFTER_MS) : 0;
    }
}
/** Reports whether an error is a KvdError with one of the reasons. */
export function hasReason(error, ...reasons) {
    return error instanceof KvdError && reasons.includes(error.reason);
}
function isRetryable(error) {
    return error instanceof KvdError && error.retryable;
}
/** Returns a rejection handler that turns one reason into undefined. */
function ignoring(reason) {
    return (error) => {
        if (!hasReason(error, reason))
            throw error;
    };
}
function responseError(status, body, retryAfter) {
    let error = {};
    try {
        error = parseResponse(body).error ?? {};
    }
    catch {
        // A proxy's errors are not JSON.
    }
    const { reason = "http", message = `status ${status}: ${body}`, revision, key } = error;
    if (status === 421 && reason === "other_cluster")
        return new NotSentError("unavailable", message, true);
    if (status === 408 || status === 429)
        return new ThrottledError(reason, message, retryAfter);
    if ([502, 503, 504].includes(status))
        return new KvdError(reason, message, true);
    if (reason === "http" || [401, 403, 500, 507].includes(status))
        return new InconclusiveError(reason, message);
    return new KvdError(reason, message, false, revision, key);
}
// Arguments are checked here before anything is sent, because JavaScript callers have no type checker.
const UNIT_MS = { ns: 1e-6, us: 1e-3, µs: 1e-3, ms: 1, s: 1e3, m: 6e4, h: 36e5, d: 864e5 };
const DURATION_PART = /(\d+(?:\.\d*)?|\.\d+)(ns|us|µs|ms|s|m|h|d)/gy;
const MAX_REASON_BYTES = 1024;
/**
 * The options that restrict what a call writes, or choose the data that it reads. One that is undefined usually comes
 * from `?.` or a misspelled property, and the call would succeed without its restriction.
 */
const GUARDS = new Set([
    ..."ifRevision ifExists compares fences lease lock min max prefix contains".split(" "),
    ..."revision upToRevision asOf after since until".split(" "),
]);
/** Their counterparts in a query. */
const GUARD_PARAMS = new Set("fence lease lock min max name key prefix start end contains revision as-of since until".split(" "));
/** The only fields of an operation in which undefined means the default. */
const OPTIONAL_FIELDS = new Set("ttl keep_ttl ensure_ttl prev limit reverse keys_only count_only priority delay at replace running".split(" "));
function missingGuard(name) {
    return new TypeError(`${name} is undefined: pass a value, or omit it if the call must not depend on it`);
}
function invalid(name, value, expected) {
    return new TypeError(`${name} is ${inspect(value, { depth: 0, maxStringLength: 40 })}: must be ${expected}`);
}
/** Returns a duration in milliseconds, which can be Infinity. */
function toMs(name, value) {
    if (typeof value === "number" && value >= 0)
        return 1000 * value;
    if (typeof value === "string" && value !== "") {
        if (/^\d+(\.\d+)?$/.test(value))
            return 1000 * Number(value);
        let ms = 0;
        let parsed = 0;
        for (const [part, number, unit = ""] of value.matchAll(DURATION_PART)) {
            ms += Number(number) * (UNIT_MS[unit] ?? 0);
            parsed += part.length;
        }
        if (parsed === value.length)
            return ms;
    }
    throw invalid(name, value, 'a number of seconds, or a duration such as "30s" or "1h30m"');
}
function formatMs(ms) {
    return `${ms > 0 ? Math.max(Math.round(ms), 1) : 0}ms`;
}
function toDuration(name, value) {
    const ms = toMs(name, value);
    if (ms > Number.MAX_SAFE_INTEGER)
        throw invalid(name, value, "a finite duration");
    return formatMs(ms);
}
function toName(name, value) {
    if (typeof value === "number" && Number.isFinite(value))
        return String(value);
    if (typeof value !== "string")
        throw invalid(name, value, "a string");
    if (!isWellFormed(value))
        throw new URIError(`${name} is not valid Unicode: it has an unpaired surrogate`);
    return value;
}
function toNonEmpty(name, value) {
    if (value === "")
        throw invalid(name, value, "non-empty");
    return toName(name, value);
}
/** Like toName, but also accepts the string of a key that is not UTF-8. */
function toKey(name, value) {
    const isEscaped = typeof value === "string" && !isWellFormed(value) && keyText(keyBytes(value)) === value;
    return isEscaped ? value : toName(name, value);
}
/** Returns each key once. A string is iterable too, but is a mistake. */
function toKeys(keys) {
    const isList = typeof keys === "object" && keys !== null && Symbol.iterator in keys && !types.isUint8Array(keys);
    if (!isList)
        throw invalid("the list of keys", keys, "an array of strings");
    return [...new Set(Array.from(keys, (key) => toKey("a key", key)))];
}
function toCount(name, value) {
    const number = typeof value === "string" && /^\d+$/.test(value) ? Number(value) : value;
    if (!Number.isSafeInteger(number) || number < 0)
        throw invalid(name, value, "a non-negative integer");
    return number;
}
function toMaxInFlight(name, value) {
    const limit = toCount(name, value);
    if (limit < 1 || limit > 1000)
        throw invalid(name, value, "1 to 1000, or omitted for no limit");
    return limit;
}
/** Returns an amount or a bound of a counter. A number beyond 2^53 has already been rounded. */
function toInteger(name, value) {
    const isExact = typeof value === "bigint" || Number.isSafeInteger(value) || (typeof value === "string" && /^-?\d+$/.test(value));
    if (!isExact || !isInt64(BigInt(value))) {
        throw invalid(name, value, "an integer of 64 bits, and a bigint beyond 2^53");
    }
    return BigInt(value);
}
/** Only an omitted amount is 1. An undefined one is a missing value. */
function amountOf(args) {
    return toInteger("the amount", args.length === 0 ? 1 : args[0]);
}
function isInt64(integer) {
    return BigInt.asIntN(64, integer) === integer;
}
function toDecimal(name, value) {
    return String(toInteger(name, value));
}
function toTime(name, value) {
    if (!types.isDate(value) || Number.isNaN(value.getTime()))
        throw invalid(name, value, "a valid Date");
    return value.toISOString();
}
/** No age is as large as a revision. */
const MIN_REVISION = 1e14;
/** As an age in seconds, this would be 31 years. */
const MIN_UNIX_TIME = 1e9;
function toPointInTime(name, value) {
    if (types.isDate(value))
        return toTime(name, value);
    if (typeof value === "string" && /^(now$|\d{4}-)/.test(value))
        return value;
    if (typeof value !== "string" && typeof value !== "number")
        throw invalid(name, value, "a point in time");
    const isRevision = Number.isSafeInteger(Number(value)) && Number(value) >= MIN_REVISION;
    if (isRevision)
        return String(value);
    if (Number(value) >= MIN_UNIX_TIME)
        throw invalid(name, value, "a Date, an age or a revision, but not a Unix time");
    return toDuration(name, value);
}
function toJobName(value) {
    return toNonEmpty("the job's name", value);
}
/** Returns the whole characters of a reason that a dead letter can keep. */
function toReason(reason = "") {
    if (typeof reason !== "string")
        throw invalid("reason", reason, "a string");
    const body = Buffer.alloc(MAX_REASON_BYTES);
    return body.subarray(0, body.write(reason));
}
function toFlag(name, value) {
    if (typeof value !== "boolean")
        throw invalid(name, value, "true or false");
    return value || undefined;
}
/** Copies a value, so that a retry sends the same bytes even if the caller reuses its buffer. */
function toBuffer(value) {
    if (typeof value === "string")
        return Buffer.from(value, "utf8");
    if (types.isUint8Array(value))
        return Buffer.from(value);
    throw invalid("the value", value, "a string or a Uint8Array; use JSON.stringify for other types");
}
/**
 * Returns the value of a key, a change or a message as bytes. The type is the Uint8Array<ArrayBuffer> that fetch needs,
 * in a spelling that also compiles before TypeScript 5.7.
 */
export function bytes(record) {
    return Buffer.from(record.value_base64 ?? "", "base64");
}
function checkFunction(name, value) {
    if (typeof value !== "function")
        throw invalid(name, value, "a function");
}
function toFences(fences = []) {
    if (!Array.isArray(fences))
        throw invalid("fences", fences, "an array of locks");
    return Array.from(fences, toFence);
}
function toFence(fence) {
    return { lock: toNonEmpty("a fence's lock", fence?.lock), token: toCount("a fence's token", fence?.token) };
}
/** The query parameter and the conversion of each option that has one. */
const PARAMETERS = {
    after: ["revision", (name, value) => toCount(name, value) + 1],
    asOf: ["as-of", toPointInTime],
    at: ["at", toTime],
    contains: ["contains", toName],
    delay: ["delay", toDuration],
    ensureTtl: ["ensure_ttl", toDuration],
    fences: ["fence", (_, value) => toFences(value).map(({ lock, token }) => `${lock}=${token}`)],
    initial: ["initial", toFlag],
    keepTtl: ["keep_ttl", toFlag],
    keysOnly: ["keys_only", toFlag],
    lease: ["lease", toNonEmpty],
    limit: ["limit", toCount],
    lock: ["lock", toNonEmpty],
    max: ["max", toDecimal],
    maxAttempts: ["max_attempts", toCount],
    maxInFlight: ["max_in_flight", toMaxInFlight],
    min: ["min", toDecimal],
    owner: ["owner", toName],
    prefix: ["prefix", toName],
    prev: ["prev", toFlag],
    priority: ["priority", toCount],
    reverse: ["reverse", toFlag],
    revision: ["revision", toCount],
    running: ["running", toFlag],
    shared: ["shared", toFlag],
    since: ["since", toPointInTime],
    stale: ["stale", toFlag],
    token: ["token", toName],
    ttl: ["ttl", toDuration],
    until: ["until", toPointInTime],
    visibility: ["visibility", toDuration],
};
function isPlainObject(value) {
    return Object.prototype.toString.call(value) === "[object Object]";
}
/** Rejects the options that would be dropped: a misspelled `ttl` would otherwise make a key permanent. */
function checkOptions(options, allowed) {
    if (!isPlainObject(options))
        throw invalid("options", options, "an object");
    for (const name of Object.keys(options)) {
        if (!allowed.includes(name))
            throw new TypeError(`unknown option ${inspect(name)}: use ${allowed.join(", ")}`);
    }
    for (const name of allowed) {
        if (!(name in options))
            continue;
        const value = Reflect.get(options, name);
        if (value === null)
            throw invalid(name, value, "a value, or omitted");
        if (value === undefined && GUARDS.has(name))
            throw missingGuard(name);
    }
}
/** Checks options that are read later, when the caller may have changed its object. A spread would miss getters. */
function copyOptions(options, allowed) {
    checkOptions(options, allowed);
    const given = allowed.filter((name) => name in options);
    return Object.fromEntries(given.map((name) => [name, Reflect.get(options, name)]));
}
/** Like copyOptions, and it also allows the options that every call has. */
function copyCallOptions(options, ...allowed) {
    return copyOptions(options, [...allowed, "timeout", "signal"]);
}
/** Rejects options after a method's last parameter. It ignores other values, such as the index that `map` passes. */
function rejectExtraOptions(method, extra) {
    const options = extra.find((argument) => isPlainObject(argument) && Object.keys(argument).length > 0);
    if (!options)
        return;
    const name = inspect(Object.keys(options)[0]);
    throw new TypeError(`unknown option ${name}: ${method} takes no options in this position`);
}
/** Checks the options of a call, and returns those that are query parameters. */
function toParams(options, ...allowed) {
    checkOptions(options, [...allowed, "timeout", "signal"]);
    return convertOptions(options, allowed);
}
/** Like toParams, for a method of a transaction, which has no timeout or signal of its own. */
function toTxParams(options, ...allowed) {
    checkOptions(options, allowed);
    return convertOptions(options, allowed);
}
function convertOptions(options, allowed) {
    const params = {};
    for (const name of allowed) {
        const parameter = PARAMETERS[name];
        if (parameter && options[name] !== undefined)
            params[parameter[0]] = parameter[1](name, options[name]);
    }
    if (params.delay && params.at)
        throw new TypeError("delay and at are mutually exclusive");
    return params;
}
/** Expands an argument that is either the options, or the value of the most common one. */
function toOptions(argument, name) {
    if (argument === undefined)
        return {};
    return typeof argument === "object" && argument !== null ? argument : { [name]: argument };
}
/** Returns a copy of the certificates, because an agent reads them for each new connection. */
function toTls(tls) {
    checkOptions(tls, ["ca", "cert", "key"]);
    // Without a CA, Node.js would trust the public ones.
    if ("ca" in tls && tls.ca === undefined)
        throw missingGuard("tls.ca");
    const copy = (name, pem) => {
        if (pem === undefined)
            return undefined;
        if (Array.isArray(pem) && pem.length > 0)
            return pem.map((item) => copy(name, item));
        const isPem = (typeof pem === "string" || types.isUint8Array(pem)) && pem.length > 0;
        if (!isPem)
            throw invalid(`tls.${name}`, pem, "the contents of a PEM file");
        return toBuffer(pem);
    };
    return { ca: copy("ca", tls.ca), cert: copy("cert", tls.cert), key: copy("key", tls.key) };
}
/** Returns the parameters of `Client.request`, together with those in the query of its route. */
function toQuery(route, query, params) {
    if (!isPlainObject(params))
        throw invalid("the query", params, "an object");
    const all = {};
    for (const [name, value] of new URLSearchParams(query)) {
        if (name !== "fence" && name in all)
            throw invalid("the route", route, `without a second ${name}`);
        all[name] = name === "fence" ? [...(all.fence ?? []), value] : value;
    }
    for (const [name, value] of Object.entries(params)) {
        if (value === undefined && GUARD_PARAMS.has(name))
            throw missingGuard(name);
        if (value === undefined)
            continue;
        if (name in all)
            throw invalid("the route", route, `without ${name}, which the parameters also have`);
        all[name] = toQueryValue(name, value);
    }
    return all;
}
function toQueryValue(name, value) {
    const isDuration = ["ttl", "ensure_ttl", "delay", "visibility", "timeout"].includes(name);
    if (isDuration && value !== "none")
        return toDuration(name, value);
    if (["add", "min", "max"].includes(name))
        return toDecimal(name, value);
    if (Array.isArray(value))
        return Array.from(value, (item) => toKey(name, item));
    if (["string", "bigint", "boolean"].includes(typeof value) || Number.isFinite(value))
        return value;
    throw invalid(name, value, "a string, a number, a boolean or an array of strings");
}
function rangeParams(range, allowed = ["start", "end"]) {
    if (typeof range !== "object")
        return { prefix: toKey("the prefix", range) };
    return Object.fromEntries(Object.entries(copyOptions(range, allowed)).map(([name, key]) => [name, toKey(name, key)]));
}
/** An empty or undefined variable would select every key, or every key on one side. */
function checkDeletedRange(fields) {
    for (const name of ["prefix", "start", "end"]) {
        if (name in fields && (fields[name] ?? "") === "")
            throw invalid(`the ${name} of a delete`, fields[name], "non-empty");
    }
}
function conditionHeaders({ ifRevision, ifExists = false }) {
    const mustExist = toFlag("ifExists", ifExists);
    if (ifRevision === undefined)
        return mustExist ? { "If-Match": "*" } : {};
    if (mustExist)
        throw new TypeError("ifRevision and ifExists are mutually exclusive");
    return toCount("ifRevision", ifRevision) === 0 ? { "If-None-Match": "*" } : { "If-Match": `"${ifRevision}"` };
}
function toRoute(...segments) {
    const escaped = segments.map((segment) => {
        const name = (segments[0] === "history" ? toKey : toName)("a name or ID", segment);
        if (name === "")
            throw invalid("a name or ID", name, "non-empty");
        // Unescaped, "." and ".." would be relative paths.
        return name === "." || name === ".." ? "%2E".repeat(name.length) : percentEncode(name);
    });
    return `/v1/${escaped.join("/")}`;
}
/** Reports whether a selection is exactly `{ all: true }`. */
function isAll(selection) {
    return isPlainObject(selection) && Object.keys(selection).join() === "all" && Reflect.get(selection, "all") === true;
}
function encodeTxn(then, { compares, otherwise, fences }) {
    checkObjects("the list of operations", then);
    if (otherwise !== undefined)
        checkObjects("otherwise", otherwise);
    if (compares !== undefined)
        checkObjects("compares", compares);
    const txn = definedFields({ if: compares, then, else: otherwise, fences: toFences(fences) });
    // JSON.stringify has no way to write a bigint, so amounts and bounds lose their quotes afterwards.
    return Buffer.from(JSON.stringify(txn, encodeTxnField).replace(/"(add|min|max)":"(-?\d+)"/g, '"$1":$2'));
}
function checkObjects(name, list) {
    if (!Array.isArray(list) || !Array.from(list).every(isPlainObject))
        throw invalid(name, list, "an array of objects");
}
function encodeTxnField(name, field) {
    if (field === undefined && !OPTIONAL_FIELDS.has(name))
        throw missingGuard(name);
    if (field === undefined)
        return field;
    if (["ttl", "ensure_ttl", "delay"].includes(name))
        return toDuration(name, field);
    if (["add", "min", "max"].includes(name))
        return toDecimal(name, field);
    if (name === "name")
        return toJobName(field);
    if (["key", "prefix", "start", "end", "queue"].includes(name))
        return toName(name, field);
    if (name === "text" && typeof field !== "string")
        throw invalid(name, field, "a string");
    if (typeof field === "number")
        return toCount(name, field);
    if (typeof field === "string" || typeof field === "boolean")
        return field;
    if (Array.isArray(field) && ["if", "then", "else", "fences"].includes(name))
        return field;
    // JSON would omit a function, and lose the contents of a promise or a map.
    if (!isPlainObject(field))
        throw invalid(name, field, "a string, a number, a boolean or an object");
    return encodeTxnObject(name, field);
}
function encodeTxnObject(name, object) {
    const encoded = { ...object };
    if (name === "delete")
        checkDeletedRange(encoded);
    // Only a comparison may name the absence of a lease.
    if (name === "put" && encoded.lease === "")
        throw invalid("lease", encoded.lease, "non-empty");
    for (const names of [
        ["value", "text", "value_base64"],
        ["key", "key_base64"],
    ]) {
        const given = names.filter((name) => encoded[name] !== undefined);
        if (given.length > 1)
            throw new TypeError(`${names.join(", ")} are mutually exclusive`);
        // A result has no text if its value is not UTF-8, so an unused form may be undefined.
        if (given.length === 1)
            for (const name of names)
                if (name !== given[0])
                    delete encoded[name];
    }
    if (encoded.at !== undefined && typeof encoded.at !== "string")
        encoded.at = toTime("at", encoded.at);
    if ("value" in encoded) {
        encoded.value_base64 = toBuffer(encoded.value).toString("base64");
        delete encoded.value;
    }
    if (typeof encoded.key === "string" && !isWellFormed(encoded.key)) {
        encoded.key_base64 = keyBytes(toKey("key", encoded.key)).toString("base64");
        delete encoded.key;
    }
    return encoded;
}
/** Returns the fields that have a value, for the operations that the client builds itself. */
function definedFields(fields) {
    return Object.fromEntries(Object.entries(fields).filter(([, value]) => value !== undefined));
}
// Runs the functions of an application to their end. A function that has returned may not have done its work yet.
function checkCallback(name, fn) {
    checkFunction(name, fn);
    if (types.isGeneratorFunction(fn))
        throw invalid(name, fn, "no generator, because a call would not run it");
}
/** Reports whether a function's awaited result needs completeWork. */
function hasWork(result) {
    return itemsOf(result).some((item) => isPromise(item) || isGenerator(item) || isOutcome(item));
}
/**
 * Waits for the work in a function's awaited result, such as the promises from `items.map(async ...)`. It throws a
 * Snooze or GiveUp that the function has returned, as a handler in Go would.
 */
async function completeWork(result) {
    const items = itemsOf(result);
    // Even after a failure it waits for the rest, which would otherwise overlap with a retry.
    const settled = await Promise.allSettled(items.map((item) => (isPromise(item) ? Promise.resolve(item).then(completeWork) : undefined)));
    for (const promise of settled) {
        if (promise.status === "rejected")
            throw promise.reason;
    }
    const outcome = items.find(isOutcome);
    if (outcome)
        throw outcome;
    if (items.some(isGenerator))
        throw new TypeError("the function has returned a generator without running it");
}
/** Flattens nested arrays, even ones that contain themselves. */
function itemsOf(result) {
    const items = new Set([result]);
    for (const item of items) {
        if (Array.isArray(item))
            for (const inner of item)
                items.add(inner);
    }
    return [...items];
}
function isOutcome(value) {
    return value instanceof Snooze || value instanceof GiveUp;
}
/** It also recognizes the promises of libraries. Some, such as database queries, only run once they are awaited. */
function isPromise(value) {
    const awaitsCommit = value instanceof CommitResult || value instanceof PushResult;
    return !awaitsCommit && typeof Object(value).then === "function";
}
/** It also recognizes what a compiler emits for a generator, which has the same methods. */
function isGenerator(value) {
    const { next, throw: raise } = Object(value);
    return typeof next === "function" && typeof raise === "function";
}
/** Tells the application that a wait reaches no node, once per outage and cause. */
class OutageReporter {
    #onOutage;
    #nodeCount;
    /** The failures since the last complete round over the nodes. */
    #round = [];
    #reported = new Set();
    /** The consecutive probes that have found no node ready. */
    #unreadyProbes = 0;
    constructor(nodeCount, onOutage) {
        this.#nodeCount = nodeCount;
        this.#onOutage = onOutage;
    }
    /** Ends the outage, so that the next one is reported again. */
    reset() {
        this.#round.length = 0;
        this.#reported.clear();
        this.#unreadyProbes = 0;
    }
    recordReady() {
        this.#unreadyProbes = 0;
    }
    /** A node without a quorum keeps a wait open, so no attempt fails. A single probe may have met an election. */
    recordNoneReady(error) {
        this.#unreadyProbes++;
        if (this.#unreadyProbes !== 2)
            return;
        this.#onOutage(new KvdError("unavailable", `no node is ready, still waiting: ${error.message}`));
    }
    /** Records a failed attempt that will be retried. wasServed means that the node was healthy for a part of it. */
    recordFailure(error, wasServed, hint = "") {
        if (wasServed) {
            // A ready node may keep failing slowly in the same way, which is not a new outage.
            const isRepeated = this.#reported.has(causeOf(error));
            this.reset();
            // Proxies and restarts routinely cut long waits.
            if (error instanceof NetworkError)
                return;
            if (isRepeated)
                this.#reported.add(causeOf(error));
        }
        this.#round.push(error);
        if (this.#round.length < this.#nodeCount)
            return;
        const errors = this.#round.splice(0);
        const causes = new Set(errors.map(({ message }) => message.replace(/^unavailable: /, "")));
        const summary = `no node is available, still retrying: ${[...causes].join("; ")}${hint}`;
        this.report(new KvdError("unavailable", summary, true), errors);
    }
    /** Reports an error, unless all of its causes have been reported during this outage. */
    report(error, causes = [error]) {
        const known = this.#reported.size;
        for (const cause of causes)
            this.#reported.add(causeOf(cause));
        if (this.#reported.size > known)
            this.#onOutage(error);
    }
}
/** Leaves out what varies between attempts: the details of a response, and numbers such as ports. */
function causeOf(error) {
    const isResponse = !(error instanceof NetworkError || error instanceof NotSentError);
    return isResponse ? error.reason : error.message.replace(/\d+/g, "");
}
// Deadlines and cancellation. All times are in milliseconds, on the clock of performance.now.
const MAX_TIMER_MS = 2 ** 31 - 1; // a longer timer fires immediately
/** The limits that the requests of one call share. */
class Scope {
    waitEnd;
    deadline;
    signal;
    /** Whether a request may have reached a node. */
    wasSent = false;
    /** Whether a request was sent again after an attempt that may have reached a node. */
    wasResent = false;
    /** Whether to keep trying while no node accepts connections. */
    outlastsOutages = false;
    /** Is set for waits, whose caller would otherwise not learn of an outage. */
    outage;
    constructor(timeoutMs, signal, waitMs = 0) {
        if (signal !== undefined && !(signal instanceof AbortSignal))
            throw invalid("signal", signal, "an AbortSignal");
        this.waitEnd = performance.now() + waitMs;
        this.deadline = this.waitEnd + timeoutMs;
        this.signal = signal;
        // An application typically passes one signal to all of its calls, and Node.js warns above ten listeners.
        if (signal)
            setMaxListeners(0, signal);
    }
    get leftMs() {
        return Math.max(this.deadline - performance.now(), 0);
    }
    get waitLeftMs() {
        return Math.max(Math.ceil(this.waitEnd - performance.now()), 0);
    }
    get isOver() {
        return this.signal?.aborted || this.leftMs === 0;
    }
    /** Sleeps before a retry, for at least as long as the failure asks for. */
    backOff(attempt, failure) {
        const askedMs = failure instanceof ThrottledError ? failure.retryAfterMs : 0;
        return pause(Math.min(askedMs + Math.random() * Math.min(50 * 2 ** attempt, 1000), this.leftMs), this.signal);
    }
}
/** Sleeps, but returns early if the signal aborts. */
function pause(ms, signal) {
    return sleep(Math.min(Math.max(ms, 0), MAX_TIMER_MS), undefined, { signal }).catch(() => { });
}
/** Calls action at a time, however distant, and never early. The result cancels that. */
function atTime(time, action) {
    const start = () => setTimeout(check, Math.min(Math.max(time - performance.now(), 0), MAX_TIMER_MS));
    const check = () => {
        if (performance.now() >= time)
            action();
        else
            timer = start();
    };
    let timer = start();
    return () => clearTimeout(timer);
}
/** Calls action once a signal has aborted. The result cancels that. */
function onAbort(signal, action) {
    const listener = () => action(signal?.reason);
    if (signal?.aborted)
        listener();
    else
        signal?.addEventListener("abort", listener, { once: true });
    return () => signal?.removeEventListener("abort", listener);
}
// Keeps a client on one cluster. Two clusters would grant the same lock twice.
const CLUSTER_HEADER = "kvd-cluster";
/** The lowest feature level of a cluster that the client supports. */
const OLDEST_LEVEL = 9;
/** How much longer than the first endpoint the others may take to report their cluster. */
const OTHER_ENDPOINTS_WAIT_MS = 500;
class Membership {
    cluster;
    /** Such a node also serves below OLDEST_LEVEL. */
    hasOlderNode = false;
    #isLevelChecked = false;
    /** The clusters that the current one has replaced. */
    #replaced = new Set();
    #members;
    /** It outlasts a node's outage, which must not resolve a disagreement. */
    #reported = new Map();
    #verified = new Set();
    constructor(members) {
        this.#members = members;
    }
    isVerified(node) {
        return this.#verified.has(node);
    }
    /** A lock of a replaced cluster is lost, so it must go on fencing writes. So must one that may be of this cluster. */
    mayHaveUsed(id) {
        return id === undefined || this.cluster === undefined || id === this.cluster || this.#replaced.has(id);
    }
    /** A proxy may withhold the ID from `identify`, but pass it in other responses. */
    recordResponse(node, id) {
        if (id && this.isVerified(node))
            this.cluster ??= id;
    }
    get needsLevelCheck() {
        return this.hasOlderNode && !this.#isLevelChecked;
    }
    /** Fails if the cluster's feature level is known to be too low. A level never falls, so one success is final. */
    checkLevel(level) {
        if (level !== undefined && level < OLDEST_LEVEL) {
            throw new NotSentError("unsupported", `the cluster is at feature level ${level}, and this client needs level ${OLDEST_LEVEL}: ` +
                "upgrade all nodes, and run 'kvctl upgrade finish'");
        }
        this.#isLevelChecked = true;
    }
    /** A single endpoint could be a load balancer, so nothing tells a replaced cluster from a second one. */
    checkSoleEndpoint(node) {
        if (this.#members().length > 1)
            return;
        throw new NotSentError("mixed_clusters", `${node.host} has led to cluster ${this.cluster}, and now leads to another: put only the nodes of one cluster ` +
            "behind that address, or create a new client if the cluster was replaced");
    }
    /** After a failure, another process may have taken the node's address. */
    doubt(node) {
        this.#verified.delete(node);
    }
    doubtAll() {
        this.#verified.clear();
    }
    /** Fails unless the node belongs to the client's cluster. */
    async verify(node, scope, silenceMs) {
        const started = performance.now();
        const cluster = await node.identify(scope, silenceMs);
        const responses = new Map([[node, cluster]]);
        const needsOthers = this.cluster === undefined || (cluster && cluster !== this.cluster);
        if (needsOthers) {
            const waitMs = OTHER_ENDPOINTS_WAIT_MS + performance.now() - started;
            const others = this.#members().filter((other) => other !== node);
            const limited = new Scope(Math.min(waitMs, scope.leftMs), scope.signal);
            await Promise.allSettled(others.map(async (other) => responses.set(other, await other.identify(limited))));
            if (scope.isOver)
                throw new NotSentError("unavailable", "the other endpoints have not responded yet", true);
            if (this.cluster === undefined)
                this.#choose(responses);
            else if (others.length > 0)
                this.#followReplacement([...responses.values()]);
        }
        for (const [member, id] of responses) {
            if (id === this.cluster || id === undefined)
                this.#verified.add(member);
            else
                this.doubt(member);
        }
        if (cluster && cluster !== this.cluster) {
            this.checkSoleEndpoint(node);
            throw new NotSentError("unavailable", `${node.host} belongs to cluster ${cluster}, not ${this.cluster}`, true);
        }
    }
    #choose(responses) {
        for (const [member, id] of responses) {
            if (id)
                this.#reported.set(member, id);
        }
        const hosts = new Map([...this.#reported].map(([member, id]) => [id, member.host]));
        if (hosts.size > 1) {
            const listed = [...hosts].map(([id, host]) => `${host} is in cluster ${id}`).join(", and ");
            throw new NotSentError("mixed_clusters", `the endpoints belong to different clusters: ${listed}: list only the nodes of one cluster ` +
                "(a node that is started without --initial-cluster forms a cluster of its own)");
        }
        [this.cluster] = hosts.keys();
    }
    /** A restore replaces a cluster at the same addresses. A minority may merely have inherited some of them. */
    #followReplacement(ids) {
        const hasMajority = (id) => ids.filter((other) => other === id).length > this.#members().length / 2;
        const successor = ids.find((id) => id && hasMajority(id));
        if (!successor || ids.includes(this.cluster))
            return;
        this.doubtAll();
        this.#replaced.add(this.cluster);
        this.cluster = successor;
    }
}
const STORAGE_KEY = Symbol.for("kvd.fences");
const sharedGlobals = globalThis;
sharedGlobals[STORAGE_KEY] ??= new AsyncLocalStorage();
const fenceStorage = sharedGlobals[STORAGE_KEY];
/** Returns the fences of the enclosing scopes, outermost first. */
function currentFences() {
    return fenceStorage.getStore() ?? [];
}
/** Calls fn with exactly these fences, for work that was deferred from their scopes. */
function withFences(fences, fn) {
    // Once it is in use, the storage adds a hook to every promise of the process.
    return fences.length === 0 && currentFences().length === 0 ? fn() : fenceStorage.run(fences, fn);
}
/** Calls fn outside the scopes of all locks, for writes that should not depend on them. Explicit fences still apply. */
export function unfenced(fn) {
    checkCallback("the argument of unfenced", fn);
    return withFences([], fn);
}
/** The scope of one lock, within those that enclose its creation. */
class LockScope {
    fences;
    #hasEnded = false;
    constructor({ lock, token }, cluster, isLost) {
        const scope = this;
        const fence = {
            lock,
            token,
            cluster,
            get state() {
                if (scope.#hasEnded)
                    return "ended";
                return isLost() ? "lost" : "held";
            },
        };
        this.fences = [...currentFences(), fence];
    }
    /** Runs work to its end, which also ends the scope. */
    async run(work) {
        try {
            return await withFences(this.fences, async () => {
                const result = await work();
                await completeWork(result);
                return result;
            });
        }
        finally {
            this.#hasEnded = true;
        }
    }
}
/** The requests that take no fence. Any other that is not a GET does, so a new route cannot lose its fences silently. */
const UNFENCED_ROUTES = [
    /^\w+ \/v1\/(leases|locks|latches|idempotency-keys)(\/|$)/,
    // The pops, renewals and outcomes of deliveries.
    /^POST \/v1\/queues\/[^/]+\/(pop|batch\/pop|settle|[^/]+\/(nack|release|renew))$/,
    /^POST \/v1\/queue-sets\/[^/]+\/(pop|settle)$/,
    /^DELETE \/v1\/queues\/[^/]+\/[^/]+$/,
];
const READ_OPERATIONS = ["get", "range", "job_state"];
/** Returns the fences of the enclosing scopes for a request that is not a GET, unless it writes no keys or jobs. */
function fencesFor({ method, route, body }) {
    const fences = currentFences();
    if (fences.length === 0 || UNFENCED_ROUTES.some((pattern) => pattern.test(`${method} ${route}`)))
        return [];
    return route === "/v1/txn" && isReadOnlyTxn(body) ? [] : fences;
}
function isReadOnlyTxn(body) {
    try {
        // kvd ignores the case of field names, so only the known ones prove anything.
        const { if: _compares, fences: _fences, then = [], else: otherwise = [], ...others } = JSON.parse(String(body));
        const kinds = [...then, ...otherwise].flatMap(Object.keys);
        return Object.keys(others).length === 0 && kinds.every((kind) => READ_OPERATIONS.includes(kind));
    }
    catch {
        // The node will explain what is wrong with the body.
        return false;
    }
}
/** Adds the fences that belong to a client's cluster to a query. It fails if kvd is certain to reject one of them. */
function addFences(params, fences, membership) {
    const own = fences.filter(({ cluster }) => membership.mayHaveUsed(cluster));
    for (const { lock, state } of own) {
        if (state === "held")
            continue;
        const name = JSON.stringify(lock);
        const cause = state === "lost" ? `lock ${name} is lost` : `the scope of lock ${name} has ended`;
        const advice = "if it should not depend on that lock, call it within unfenced(() => ...)";
        throw new KvdError("fenced", `the write was not sent, because ${cause}: ${advice}`);
    }
    if (own.length === 0)
        return params;
    const explicit = [params?.fence ?? []].flat().map(String);
    return { ...params, fence: [...new Set([...explicit, ...own.map(({ lock, token }) => `${lock}=${token}`)])] };
}
// A request cannot tell a hung node from a busy one, so the client probes each node on which requests wait.
const PROBE_INTERVAL_MS = 2_000;
/** Probes a node on behalf of all requests that wait on it, and only while there are any. */
class SharedProbe {
    #probe;
    #listeners = new Set();
    #stop = () => { };
    constructor(probe) {
        this.#probe = probe;
    }
    /** Tells the listener the result of each probe. The result ends that. */
    subscribe(listener) {
        if (this.#listeners.add(listener).size === 1) {
            // Most waits of a busy worker end before the first probe, and then cost only this timer.
            const timer = setTimeout(() => this.#run(), PROBE_INTERVAL_MS);
            this.#stop = () => clearTimeout(timer);
        }
        return () => {
            if (this.#listeners.delete(listener) && this.#listeners.size === 0)
                this.#stop();
        };
    }
    async #run() {
        const stop = new AbortController();
        this.#stop = () => stop.abort();
        while (!stop.signal.aborted) {
            // A request that begins during the probe may have a newer connection, so the result does not apply to it.
            const listeners = [...this.#listeners];
            const timeoutMs = listeners.reduce((longest, listener) => Math.max(longest, listener.timeoutMs), 0);
            const readiness = await this.#probe(timeoutMs, stop.signal);
            for (const listener of listeners) {
                if (this.#listeners.has(listener))
                    listener.tell(readiness);
            }
            await pause(PROBE_INTERVAL_MS, stop.signal);
        }
    }
}
// Lets concurrent transactions share the request for their commits. A batch carries only the first attempt of a commit.
// Each has its own idempotency key and fences, gets its response without waiting for the others, and is retried alone.
/** kvd's limit for a batch. */
const MAX_COMMITS = 128;
/** Of all entries. A larger request would count as an upload. */
const MAX_COMMIT_BYTES = 64 << 10;
/** The commits that begin in one turn of the event loop share a request to a node. */
class SharedCommits {
    #host;
    #request;
    #unsent = new Set();
    /** request returns the parts of a response. */
    constructor(host, request) {
        this.#host = host;
        this.#request = request;
    }
    /** Returns undefined if the attempt has to be sent alone. */
    async send({ body, headers, params }, scope) {
        const key = headers?.["Idempotency-Key"];
        const entry = JSON.stringify({ body: String(body), idempotency_key: key, fence: params?.fence });
        let commit;
        const response = new Promise((resolve, reject) => {
            commit = { entry, resolve, reject };
        });
        if (this.#unsent.add(commit).size === 1)
            setImmediate(() => this.#dispatch());
        const giveUp = (why) => {
            const cause = `${this.#host}: ${why}`;
            commit.reject(this.#unsent.delete(commit) ? new NotSentError("unavailable", cause, true) : new AbandonedError(cause));
            commit.leave?.();
        };
        const cancelDeadline = atTime(scope.deadline, () => giveUp("timed out"));
        const ignoreSignal = onAbort(scope.signal, () => giveUp("canceled"));
        try {
            return await response;
        }
        finally {
            cancelDeadline();
            ignoreSignal();
        }
    }
    #dispatch() {
        const batches = [];
        let bytes = Infinity;
        for (const commit of this.#unsent) {
            const size = Buffer.byteLength(commit.entry) + 1;
            bytes += size;
            if (bytes > MAX_COMMIT_BYTES || batches.at(-1)?.length === MAX_COMMITS) {
                batches.push([]);
                bytes = size;
            }
            batches.at(-1)?.push(commit);
        }
        this.#unsent.clear();
        for (const batch of batches) {
            if (batch.length === 1)
                batch[0]?.resolve();
            else
                void this.#sendBatch(batch);
        }
    }
    async #sendBatch(batch) {
        const awaited = new Set(batch);
        const abandoned = new AbortController();
        for (const commit of batch) {
            commit.leave = () => awaited.delete(commit) && awaited.size === 0 && abandoned.abort();
        }
        let status = 0;
        const body = Buffer.from(`{"txns":[${batch.map(({ entry }) => entry).join(",")}]}`);
        const attempt = { method: "POST", route: "/v1/txn-batch", body, onResponse: (code) => (status = code) };
        let failure;
        try {
            let rest = "";
            for await (const part of await this.#request(attempt, new Scope(Infinity, abandoned.signal))) {
                const lines = (rest + part).split("\n");
                rest = lines.pop();
                for (const line of lines) {
                    const response = JSON.parse(line);
                    const commit = batch[response.index];
                    awaited.delete(commit);
                    commit.resolve(response);
                }
            }
        }
        catch (error) {
            if (error instanceof KvdError)
                failure = error;
        }
        // The nodes of 1.5 lack the route, and a proxy may deny it.
        const isRejected = status >= 400 && status < 500 && !failure?.retryable;
        for (const commit of awaited) {
            if (isRejected)
                commit.resolve();
            else
                commit.reject(failure ?? new NetworkError(`${this.#host}: the response is incomplete or not JSON`));
        }
    }
}
const ATTEMPT_TIMEOUT_MS = 5_000;
const IDLE_CONNECTION_MS = 5_000; // as in Node's global agents
/** For the status of a cluster, which an unreachable node delays. */
const LEVEL_WAIT_MS = 2_000;
const PROBE_TIMEOUT_MS = ATTEMPT_TIMEOUT_MS - PROBE_INTERVAL_MS;
/**
 * Sends single attempts to one node. It does not use fetch, which hides whether a request was sent, and resolves the
 * names "." and ".." in a path even if they are escaped.
 */
class Endpoint {
    hasResponded = false;
    /** The other nodes of the cluster. */
    #peers;
    #url;
    #headers;
    #agent;
    /** It has a token, and no TLS. */
    #requiresLoopback;
    #membership;
    #commits;
    #probes = new SharedProbe((timeoutMs, signal) => this.#readiness(timeoutMs, signal));
    constructor(url, peers, settings) {
        this.#peers = peers;
        this.#url = new URL(url);
        const { pathname, search, hash } = this.#url;
        // Every route begins with /v1, so that path is harmless.
        if (!/^(\/v1)?\/*$/.test(pathname) || search || hash) {
            throw new TypeError(`the endpoint ${this.#url.origin} must have no path or query: remove ${pathname}${search}${hash}`);
        }
        this.#headers = settings.headers;
        this.#membership = settings.membership;
        this.#commits = new SharedCommits(this.host, async (attempt, scope) => chunks(await this.open(attempt, scope)));
        const hasToken = Boolean(settings.headers.Authorization || this.#url.password);
        this.#requiresLoopback = hasToken && this.#url.protocol === "http:" && !settings.allowTokenInClear;
        // The global agent may lead to a proxy on this host, which would pass the token on.
        const direct = this.#requiresLoopback && new http.Agent({ keepAlive: true, timeout: IDLE_CONNECTION_MS });
        this.#agent = direct || settings.agent;
    }
    get host() {
        return this.#url.host;
    }
    /** Returns the cluster ID that the node reports. It needs no quorum. */
    async identify(scope, silenceMs) {
        const response = await this.#request({ method: "GET", route: "/livez", silenceMs }, scope);
        const error = await readError(response);
        // After any other error, a proxy has denied the path.
        if (error.retryable)
            throw error;
        if (response.headers["kvd-node"] && !response.headers["kvd-feature-level"])
            this.#membership.hasOlderNode = true;
        return response.headers[CLUSTER_HEADER];
    }
    /** Returns the cluster's feature level. It is undefined without the view permission, or if any node is slow. */
    async #readLevel(scope) {
        const limited = new Scope(Math.min(LEVEL_WAIT_MS, scope.leftMs), scope.signal);
        try {
            const response = await this.#request({ method: "GET", route: "/v1/cluster" }, limited);
            return JSON.parse(await readText(response)).feature_level;
        }
        catch {
            if (scope.isOver)
                throw new NotSentError("unavailable", "the node has not reported the feature level yet", true);
            return undefined;
        }
    }
    /** Returns the JSON response, or undefined for status 204. */
    async send(attempt, scope) {
        const shared = attempt.mayShare && !attempt.isUpload && (await this.#commits.send(attempt, scope));
        if (shared) {
            attempt.onResponse?.(shared.status, shared.next_idempotency_key);
            if (shared.status >= 300)
                throw responseError(shared.status, shared.body);
            return parseResponse(shared.body);
        }
        const response = await this.open(attempt, scope);
        const text = await readText(response);
        let result;
        try {
            result = response.statusCode === 204 ? undefined : parseResponse(text);
        }
        catch {
            throw new NetworkError(`${this.#url.host}: the response is incomplete or not JSON`);
        }
        attempt.onResponse?.(response.statusCode ?? 0, nextKeyOf(response));
        return result;
    }
    /** The scope also limits reading the response. Its end looks like a network error. */
    async open(attempt, scope) {
        if (attempt.route !== "/readyz") {
            if (!this.#membership.isVerified(this))
                await this.#membership.verify(this, scope, attempt.silenceMs);
            if (this.#membership.needsLevelCheck)
                this.#membership.checkLevel(await this.#readLevel(scope));
        }
        const response = await this.#request(attempt, scope);
        const status = response.statusCode ?? 0;
        this.#membership.recordResponse(this, response.headers[CLUSTER_HEADER]);
        if (status < 300)
            return response;
        // The whole cluster may have been replaced.
        if (status === 421)
            this.#membership.doubtAll();
        if (status >= 502 && status <= 504)
            this.#membership.doubt(this);
        // Without a Content-Length, only invalid JSON reveals a truncated error, which then has the reason "http".
        const error = await readError(response);
        if (status === 421 && error instanceof NotSentError)
            this.#membership.checkSoleEndpoint(this);
        attempt.onResponse?.(status, error.reason === "http" ? undefined : nextKeyOf(response));
        throw error;
    }
    async #request(attempt, scope) {
        const { method, body, silenceMs = ATTEMPT_TIMEOUT_MS, patienceMs = 0, hangUpMs } = attempt;
        const isTLS = this.#url.protocol === "https:";
        const { cluster } = this.#membership;
        const headers = {
            ...this.#headers,
            ...attempt.headers,
            ...(cluster && { [CLUSTER_HEADER]: cluster }),
            "Content-Length": body?.length ?? 0,
        };
        const options = { method, path: requestTarget(attempt), headers, agent: this.#agent };
        const request = (isTLS ? https : http).request(this.#url, options);
        const response = await new Promise((resolve, reject) => {
            let isConnected = false;
            let received;
            const fail = (error, Failure = NetworkError) => {
                this.#membership.doubt(this);
                const cause = `${this.#url.host}: ${error.message || error.code}`;
                // With TLS 1.3, the client learns only after it has connected that the node has rejected the handshake.
                const wasSent = isConnected && !/ALERT_.*(CERTIFICATE|UNKNOWN_CA)/.test(error.code ?? "");
                if (wasSent)
                    reject(new Failure(cause));
                else
                    reject(new NotSentError("unavailable", `cannot connect to ${cause}`, true));
            };
            const abandon = (why) => {
                fail(new Error(why), AbandonedError);
                // The socket of a complete response is about to return to the pool.
                if (!received?.complete)
                    request.destroy();
            };
            const timeOut = () => abandon("timed out");
            const end = (error) => {
                reject(error);
                request.destroy();
            };
            const cancelConnectTimer = atTime(performance.now() + silenceMs, timeOut);
            const bePatient = () => {
                request.setTimeout(Math.ceil(silenceMs + patienceMs));
                const tell = (readiness) => {
                    if (readiness.state === "unusable")
                        return abandon(readiness.why);
                    try {
                        announceReadiness(attempt, readiness);
                    }
                    catch (error) {
                        end(error);
                    }
                };
                const timeoutMs = Math.max(silenceMs - PROBE_INTERVAL_MS, PROBE_TIMEOUT_MS);
                request.once("close", this.#probes.subscribe({ timeoutMs, tell }));
                if (hangUpMs === undefined)
                    return;
                const hangUp = () => received || end(new HangUpError());
                request.once("close", atTime(performance.now() + hangUpMs, hangUp));
            };
            const onConnect = () => {
                if (this.#requiresLoopback && isRemote(request.socket?.remoteAddress)) {
                    return end(tokenInClearError(this.#url.host));
                }
                isConnected = true;
                cancelConnectTimer();
                request.setTimeout(Math.ceil(silenceMs), timeOut);
                if (attempt.isUpload)
                    request.setHeader("Expect", "100-continue").once("continue", bePatient);
                else if (patienceMs > 0)
                    bePatient();
                request.end(body);
            };
            request.on("socket", (socket) => {
                if (socket.connecting)
                    socket.once(isTLS ? "secureConnect" : "connect", onConnect);
                else
                    onConnect();
            });
            request.on("response", (response) => {
                received = response;
                resolve(response);
            });
            request.on("error", fail);
            const cancelDeadline = atTime(scope.deadline, timeOut);
            const ignoreSignal = onAbort(scope.signal, () => abandon("canceled"));
            request.once("close", cancelConnectTimer).once("close", cancelDeadline).once("close", ignoreSignal);
        });
        this.hasResponded = true;
        return response;
    }
    /** Probes the node once, only to call the attempt's onReady or onNoneReady. */
    async probe(attempt, signal = new AbortController().signal) {
        const readiness = await this.#readiness(PROBE_TIMEOUT_MS, signal);
        if (!signal.aborted)
            announceReadiness(attempt, readiness);
    }
    async #readiness(timeoutMs, signal) {
        const error = await this.#requireReady(timeoutMs, signal).catch((error) => error);
        // A proxy may deny or throttle the path, which says nothing against the node.
        if (!isRetryable(error) || error instanceof ThrottledError)
            return { state: "ready" };
        const unusable = { state: "unusable", why: `the node is not ready (${error.message})` };
        if (error instanceof NetworkError || error instanceof NotSentError)
            return unusable;
        // One shard without a leader makes all nodes unready, although they still serve the other shards.
        const anotherIsReady = Promise.any(this.#peers().map((peer) => peer.#requireReady(timeoutMs, signal)));
        return anotherIsReady.then(() => unusable, () => ({ state: "noneReady", error }));
    }
    async #requireReady(timeoutMs, signal) {
        const probe = { method: "GET", route: "/readyz", silenceMs: timeoutMs };
        await readText(await this.open(probe, new Scope(timeoutMs, signal)));
    }
}
function announceReadiness(attempt, readiness) {
    if (readiness.state === "ready")
        attempt.onReady?.();
    if (readiness.state === "noneReady")
        attempt.onNoneReady?.(readiness.error);
}
/** A socket without an address is closed, and cannot send anything. */
function isRemote(address) {
    return address !== undefined && !/^((::ffff:)?127\.|::1$)/.test(address);
}
function tokenInClearError(host) {
    const advice = `use https://${host}, or set allowTokenInClear if a service mesh encrypts the connection`;
    return new NotSentError("token_in_clear", `tokens are sent only over TLS or loopback: ${advice}`);
}
function nextKeyOf(response) {
    return response.headers["next-idempotency-key"];
}
function requestTarget({ route, params = {} }) {
    const pairs = Object.entries(params).flatMap(([name, values]) => [values ?? []].flat().map((value) => `${encodeURIComponent(name)}=${percentEncode(String(value))}`));
    return pairs.length > 0 ? `${route}?${pairs.join("&")}` : route;
}
/** The connection is reused only if the caller reads all chunks, and is closed otherwise. */
async function* chunks(response) {
    try {
        yield* response.setEncoding("utf8");
    }
    catch (error) {
        throw new NetworkError(`the response is incomplete: ${error}`);
    }
}
async function readError(response) {
    return responseError(response.statusCode ?? 0, await readText(response), response.headers["retry-after"]);
}
async function readText(response) {
    let text = "";
    for await (const chunk of chunks(response))
        text += chunk;
    return text;
}
// The idempotency keys that nodes issue.
const KEY_LIFETIME_MS = 10_000; // with its retries, a key is in use for less than the minute that kvd guarantees
const MAX_KEYS = 1024; // a client needs one per concurrent write
const KEY_REQUEST = { method: "POST", route: "/v1/idempotency-keys" };
/** A point in time. It has two clocks, because the monotonic one stops while a host is suspended. */
class Stamp {
    #monotonic = performance.now();
    #wall = Date.now();
    get isRecent() {
        const ages = [performance.now() - this.#monotonic, Date.now() - this.#wall];
        return ages.every((age) => age >= 0 && age < KEY_LIFETIME_MS);
    }
}
/** The unused keys of one client. */
class KeyStack {
    #keys = [];
    /** Returns undefined if the caller has to request a key. */
    take() {
        for (let key = this.#keys.pop(); key; key = this.#keys.pop()) {
            if (key.requested.isRecent)
                return key;
        }
        return undefined;
    }
    add(key) {
        if (this.#keys.push(key) > MAX_KEYS)
            this.#keys.shift();
    }
    clear() {
        this.#keys.length = 0;
    }
}
/** The attempts of one write. They share a key, so that the write is applied at most once. */
class KeyedWrite {
    #keys;
    #key;
    #wasSent = false;
    #hasReplacedKey = false;
    #isFinished = false;
    constructor(keys) {
        this.#keys = keys;
    }
    /** Whether it may have been applied, and may be resent. Once its next key is in use, kvd forgets its result. */
    get isPending() {
        return this.#wasSent && !this.#isFinished;
    }
    /** Returns false if the write needs requestKey. A key that has aged before its first use is replaced. */
    takeKey() {
        if (this.#wasSent || this.#key?.requested.isRecent)
            return true;
        // After a rejection, concurrent writes may still add keys of the same origin.
        this.#key = this.#hasReplacedKey ? undefined : this.#keys.take();
        return this.#key !== undefined;
    }
    async requestKey(node, attempt, scope) {
        const requested = new Stamp();
        let status = 0;
        const onResponse = (received) => (status = received);
        const response = await node.send({ ...attempt, onResponse }, scope).catch((error) => {
            if (status !== 404 && status !== 409)
                throw error;
            // The node's reason would look like the result of the write.
            throw noKeysError(error.message);
        });
        if (!response?.key)
            throw noKeysError("the response has none");
        this.#key = { text: response.key, requested };
    }
    /** Makes one attempt, after takeKey has succeeded. */
    async send(node, attempt, scope) {
        const isResend = this.#wasSent;
        const headers = {
            ...attempt.headers,
            "Idempotency-Key": this.#key.text,
            ...(isResend && { "Idempotency-Retry": "1" }),
        };
        const requested = new Stamp();
        const onResponse = (status, nextKey) => {
            if (status >= 500 || !nextKey)
                return;
            this.#isFinished = true;
            this.#keys.add({ text: nextKey, requested });
        };
        this.#wasSent = true;
        try {
            return await node.send({ ...attempt, headers, onResponse, mayShare: attempt.mayShare && !isResend }, scope);
        }
        catch (error) {
            const isKeyInvalid = hasReason(error, "idempotency_key_invalid");
            if (isKeyInvalid || hasReason(error, "request_expired"))
                this.#keys.clear();
            if (isKeyInvalid && isResend) {
                throw new KvdError("outcome_unknown", `a retry failed: ${error.message}`);
            }
            if (isKeyInvalid || error instanceof NotSentError)
                this.#wasSent = isResend;
            throw error;
        }
    }
    /** Reports whether an attempt has failed only because of its key, and then discards that. It does so once. */
    discardsKeyAfter(error) {
        if (this.#hasReplacedKey || !hasReason(error, "idempotency_key_invalid"))
            return false;
        this.#hasReplacedKey = true;
        this.#key = undefined;
        return true;
    }
}
function noKeysError(cause) {
    const advice = "check that it is a node of kvd, and that its upgrade is complete";
    return new KvdError("unsupported", `the endpoint issues no idempotency keys: ${advice} (${cause})`);
}
const RETRY_WINDOW_MS = 45_000; // kvd honors an idempotency key for at least a minute
const TIMEOUT_AFTER_WAIT_MS = 10_000;
const UPLOAD_BYTES = 64 << 10; // a smaller body fits into one ordinary attempt at 100 kbit/s
const MAX_REQUEST_MS = 299_999; // kvd limits waits to less than 5 minutes
const MAX_SILENT_WAIT_MS = 50_000; // proxies such as nginx take a minute of silence for a failed node
/** Chooses a node for each request, and retries on the others. */
class Cluster {
    endpoints;
    keys = new KeyStack();
    #membership = new Membership(() => this.endpoints);
    #startingWatches = new Set();
    #current;
    #timeoutMs;
    #onOutage;
    constructor(urls, options) {
        checkOptions(options, ["token", "tls", "timeout", "randomize", "onOutage", "allowTokenInClear"]);
        const { token = "", tls, allowTokenInClear = false, timeout, randomize = true } = options;
        if (!Array.isArray(urls) || urls.length === 0 || !Array.from(urls).every((url) => /^https?:\/\//.test(url))) {
            throw new TypeError('endpoints must be URLs in an array, such as ["http://127.0.0.1:7402"]');
        }
        const bearer = typeof token === "string" ? token.trim() : undefined;
        if (bearer === undefined || !/^[ -~]*$/.test(bearer))
            throw new TypeError("the token must be one line of ASCII text");
        toFlag("allowTokenInClear", allowTokenInClear);
        toFlag("randomize", randomize);
        const certificates = tls === undefined ? undefined : toTls(tls);
        if (tls && urls.some((url) => url.startsWith("http:")))
            throw new TypeError("tls requires https:// endpoints");
        const login = bearer ? { Authorization: `Bearer ${bearer}` } : {};
        const headers = { Accept: "application/json", Prefer: "value-once", ...login };
        const agent = tls && new https.Agent({ ...certificates, keepAlive: true, timeout: IDLE_CONNECTION_MS });
        const peersOf = (index) => this.endpoints.filter((_, other) => other !== index);
        const shared = { headers, agent, allowTokenInClear, membership: this.#membership };
        this.endpoints = urls.map((url, index) => new Endpoint(url, () => peersOf(index), shared));
        this.#current = this.endpoints[randomize ? randomInt(urls.length) : 0];
        this.#timeoutMs = timeout === undefined ? undefined : toMs("timeout", timeout);
        this.#onOutage = options.onOutage ?? ((error) => console.error("kvd: %s", error.message));
        checkFunction("onOutage", this.#onOutage);
    }
    /** Returns advice to append to the error of a request that was sent, or else "". */
    get portHint() {
        if (this.endpoints.some((endpoint) => endpoint.hasResponded))
            return "";
        return "; no endpoint has ever responded: check that they name the HTTP port (7402 by default), not gRPC";
    }
    /** Is undefined before the first request, and if a proxy withholds it. */
    get id() {
        return this.#membership.cluster;
    }
    get current() {
        return this.#current;
    }
    /** Returns the next node. Each request keeps its own position, so concurrent ones cannot make it skip a node. */
    failOver(failed) {
        const next = this.endpoints[(this.endpoints.indexOf(failed) + 1) % this.endpoints.length];
        if (this.#current === failed)
            this.#current = next;
        return next;
    }
    scope({ timeout, signal } = {}, wait = 0) {
        const waitMs = toMs("wait", wait);
        const defaultMs = this.#timeoutMs ?? (waitMs > 0 ? TIMEOUT_AFTER_WAIT_MS : RETRY_WINDOW_MS);
        const scope = new Scope(timeout === undefined ? defaultMs : toMs("timeout", timeout), signal, waitMs);
        if (waitMs > 0 || scope.deadline === Infinity)
            scope.outage = this.newOutageReporter();
        return scope;
    }
    /** Whether the application has set a timeout for all calls. */
    get hasTimeout() {
        return this.#timeoutMs !== undefined;
    }
    newOutageReporter(onOutage = this.#onOutage) {
        return new OutageReporter(this.endpoints.length, onOutage);
    }
    /** A request that overtook the start of a watch could make a change that the watch misses. */
    delayRequestsUntil(watchStart) {
        const settled = watchStart.catch(() => { }).then(() => this.#startingWatches.delete(settled));
        this.#startingWatches.add(settled);
    }
    async #awaitWatches(scope) {
        const done = new AbortController();
        const ignoreCaller = onAbort(scope.signal, () => done.abort());
        const isOver = new Promise((resolve) => {
            onAbort(done.signal, atTime(scope.deadline, () => resolve(true)));
            onAbort(done.signal, () => resolve(true));
        });
        await Promise.race([Promise.all(this.#startingWatches), isOver]);
        ignoreCaller();
        done.abort();
    }
    /**
     * All attempts share an idempotency key, so a write is applied at most once, and a wait keeps its place. Every write
     * passes here, and gets the fences of the locks in whose scopes it has started.
     */
    async send(call, scope) {
        let cause = "the call has timed out";
        if (this.#startingWatches.size > 0 && !call.startsWatch && !call.isRenewal) {
            await this.#awaitWatches(scope);
            if (scope.isOver)
                cause = "the call has timed out, because an earlier watch of this client could not start";
        }
        const isWrite = call.method !== "GET" && !call.isRepeatable;
        const write = isWrite ? (call.write ?? new KeyedWrite(this.keys)) : undefined;
        const fences = isWrite ? fencesFor(call) : [];
        const keyEnd = performance.now() + RETRY_WINDOW_MS;
        // A wait may outlive its key, because a duplicate grant or delivery expires by itself.
        const retryEnd = isWrite && !call.waits && !call.startsWait ? keyEnd : Infinity;
        let { params } = call;
        let node = this.#current;
        let mayBeApplied = false;
        let unreachable = 0;
        let abandoned = 0;
        let failures = 0;
        while (!scope.isOver && performance.now() < retryEnd) {
            const needsKey = write !== undefined && !write.takeKey();
            // A new client learns its cluster with its first key. Only a retry with the same fences can reveal an outcome.
            const mayLearnCluster = needsKey && this.id === undefined;
            if (!mayLearnCluster && !mayBeApplied)
                params = addFences(call.params, fences, this.#membership);
            // A node looks up the idempotency key after it has read the body, which must happen before the key expires.
            const bodyEnd = mayBeApplied && call.body ? retryEnd + ATTEMPT_TIMEOUT_MS : Infinity;
            const leftMs = Math.min(scope.leftMs, bodyEnd - performance.now());
            const slowRounds = Math.floor(abandoned / this.endpoints.length);
            const fenced = { ...call, params };
            const attempt = call.waits
                ? waitingAttempt(fenced, scope, slowRounds)
                : limitedAttempt(fenced, leftMs, slowRounds);
            let wasSent = true;
            let wasReady = false;
            let failure;
            try {
                if (needsKey) {
                    // A node issues keys even without a quorum, so a success does not end an outage.
                    const keyRequest = limitedAttempt({ ...KEY_REQUEST, silenceMs: call.silenceMs }, leftMs, slowRounds);
                    await write.requestKey(node, keyRequest, scope);
                    continue;
                }
                attempt.onReady = () => {
                    wasReady = true;
                    scope.outage?.recordReady();
                };
                attempt.onNoneReady = (error) => scope.outage?.recordNoneReady(error);
                const result = await (write ? write.send(node, attempt, scope) : node.send(attempt, scope));
                scope.outage?.reset();
                return result;
            }
            catch (error) {
                if (write?.discardsKeyAfter(error))
                    continue;
                if (error instanceof HangUpError) {
                    mayBeApplied ||= isWrite;
                    if (wasReady)
                        scope.outage?.reset();
                    continue;
                }
                // A key from a node with a wrong clock could take hours to expire.
                if (hasReason(error, "idempotency_key_ahead") && performance.now() >= keyEnd) {
                    throw new KvdError("request_expired", error.message);
                }
                const isRefused = error instanceof NotSentError && !error.retryable;
                if (mayBeApplied && (error instanceof InconclusiveError || isRefused)) {
                    throw new KvdError("outcome_unknown", `a retry failed: ${error.message}`);
                }
                if (!isRetryable(error)) {
                    if (wasReady)
                        scope.outage?.reset();
                    throw error;
                }
                failure = error;
                wasSent = !(error instanceof NotSentError);
            }
            finally {
                scope.wasSent ||= wasSent;
                scope.outlastsOutages ||=
                    wasSent && Boolean(call.startsWatch || call.startsWait || (call.waits && attempt.patienceMs));
            }
            // A caller's AbortSignal.timeout may be the only sign of a hung node, so an abort also fails over.
            node = this.failOver(node);
            cause = failure.message;
            mayBeApplied ||= wasSent && isWrite && !needsKey;
            scope.wasResent ||= wasSent;
            unreachable = wasSent ? 0 : unreachable + 1;
            if (failure instanceof AbandonedError)
                abandoned++;
            const backsOff = unreachable % this.endpoints.length === 0;
            // Only a retry can reveal the outcome of a write that was sent, so it waits for a node to return.
            if (backsOff && !wasSent && !mayBeApplied && !scope.outlastsOutages)
                break;
            if (!scope.isOver)
                scope.outage?.recordFailure(failure, wasReady, wasSent ? this.portHint : "");
            if (backsOff)
                await scope.backOff(failures, failure);
            failures++;
        }
        scope.signal?.throwIfAborted();
        if (scope.wasSent)
            cause += this.portHint;
        if (mayBeApplied)
            throw new KvdError("outcome_unknown", cause);
        throw new KvdError("unavailable", cause.replace(/^unavailable: /, ""), true);
    }
    /**
     * Sends a count or a search. Probes cannot tell a slow one from a dropped connection, so once an ordinary attempt
     * would have timed out, a second request races the first.
     */
    async scan(call, scope) {
        const done = new AbortController();
        const ignoreCaller = onAbort(scope.signal, (reason) => done.abort(reason));
        const run = () => {
            const racing = new Scope(scope.leftMs, done.signal);
            racing.outage = scope.outage;
            return this.send({ ...call, isBulk: true }, racing);
        };
        try {
            return await Promise.race([run(), pause(ATTEMPT_TIMEOUT_MS, done.signal).then(run)]);
        }
        finally {
            ignoreCaller();
            done.abort();
        }
    }
}
/** A wait that is not a poll would lose its place at its end. It keeps it if it reconnects with the same key. */
function waitingAttempt(call, scope, slowRounds) {
    const waitMs = Math.min(scope.waitLeftMs, call.pollMs ?? MAX_REQUEST_MS);
    const silenceMs = Math.min((call.silenceMs ?? ATTEMPT_TIMEOUT_MS) * 2 ** slowRounds, ATTEMPT_TIMEOUT_MS);
    const hangUpMs = waitMs > MAX_SILENT_WAIT_MS ? MAX_SILENT_WAIT_MS : undefined;
    return { ...call, params: { ...call.params, wait: formatMs(waitMs) }, silenceMs, patienceMs: waitMs, hangUpMs };
}
/**
 * If all nodes have timed out, the request or the network is probably slow, so each such round doubles the time that a
 * node may stay silent. A bulk request or an upload may also use all the time that is left, while its node is ready.
 */
function limitedAttempt(call, leftMs, slowRounds) {
    const silenceMs = Math.min((call.silenceMs ?? ATTEMPT_TIMEOUT_MS) * 2 ** slowRounds, MAX_REQUEST_MS);
    const isUpload = (call.body?.length ?? 0) > UPLOAD_BYTES;
    const patienceMs = call.isBulk || isUpload ? Math.min(leftMs, MAX_REQUEST_MS) : 0;
    // A node's own default of 10 s, which includes reading the body, would end a longer attempt.
    const isExtended = patienceMs > 0 || slowRounds > 0;
    const timeout = isExtended ? formatMs(patienceMs || Math.min(silenceMs, leftMs)) : undefined;
    return { ...call, params: { timeout, ...call.params }, silenceMs, patienceMs, isUpload };
}
// Waiting for a lock or a message. Cluster.send moves a request between nodes. The loops here start a new request when
// one has ended before the caller's wait.
const DEFAULT_LOCK_TTL = "30s";
const CLEANUP_TIMEOUT_MS = 2_000;
/** The limit on the messages of a pop, and on the outcomes of a settle. */
const MAX_BATCH = 1_000;
/** The reasons with which a renewal says that a lock, or a place in its queue, is gone for good. */
const TICKET_GONE = ["not_held", "lease_not_found"];
function processName() {
    return `${hostname()}:${process.pid}`;
}
function unlockCall({ lock, token }) {
    return { method: "DELETE", route: toRoute("locks", lock), params: { token: toCount("the lock's token", token) } };
}
/** Unlike a renewal of the lease alone, it fails once the holder or waiter has been evicted. */
function lockRenewalCall(lock) {
    const { route, params } = unlockCall(lock);
    const lease = toName("the lock's lease", lock.lease);
    return { method: "POST", route, params: { ...params, lease }, isRepeatable: true, isRenewal: true };
}
/** A worker's job may be from another queue than the application has named: a companion, or one under a prefix. */
function queueOf(queue, message) {
    return message.queue ?? queue;
}
function messageCall(queue, message, action, params) {
    const path = ["queues", queueOf(queue, message), message.id];
    if (action === "ack")
        return { method: "DELETE", route: toRoute(...path) };
    const isRenewal = action === "renew";
    return { method: "POST", route: toRoute(...path, action), params, isRepeatable: isRenewal, isRenewal };
}
function batchCall(queue, action, params) {
    const route = `${toRoute("queues", queue)}/${action}`;
    return { method: "POST", route, params: { ...params, worker: processName() } };
}
function setCall({ name, dead }, action, params) {
    const route = toRoute("queue-sets", name, action);
    return { method: "POST", route, params: { ...params, dead, worker: processName() } };
}
/** Returns a clearer error if a node of 1.5 has rejected a prefix or a limit. Only its message shows that. */
function explainOldNode(error) {
    const says = (reason, text) => hasReason(error, reason) && error.message.includes(text);
    if (says("not_found", "unknown endpoint /v1/queue-sets/"))
        return new KvdError("unsupported", "the node cannot serve the queues under a prefix: upgrade the cluster");
    if (says("invalid", 'no parameter "max_in_flight"'))
        return new KvdError("unsupported", "the node cannot limit the jobs in flight: upgrade the cluster");
    return error;
}
async function acquireLock(cluster, name, options) {
    const params = toParams(options, "ttl", "wait", "owner", "shared", "lease");
    const lostPlace = ["not_held", "request_expired"];
    // Requests with the same lease and owner share one grant, so a caller's lease gets no default owner.
    if (options.lease === undefined) {
        params.ttl ??= DEFAULT_LOCK_TTL;
        params.owner ??= processName();
        lostPlace.push("lease_not_found");
    }
    // The TTL of a caller's lease is unknown, but the node renews it during each request.
    const ttlMs = toMs("ttl", params.ttl ?? DEFAULT_LOCK_TTL);
    const tryOnce = { method: "POST", route: toRoute("locks", name), params };
    const enqueue = { ...tryOnce, params: { ...params, enqueue: true }, startsWait: true };
    const release = (lock, cleanup) => cluster.send(unlockCall(lock), cleanup);
    const scope = cluster.scope(options, options.wait);
    let call = toMs("wait", options.wait ?? 0) > 0 ? enqueue : tryOnce;
    for (let isLastTry = false;; isLastTry = call === tryOnce) {
        try {
            const contender = await waitOnce(cluster, call, scope, release);
            return contender.waiting ? await awaitGrant(cluster, contender, ttlMs, scope) : contender;
        }
        catch (error) {
            if (isLastTry || !hasReason(error, ...lostPlace))
                throw error;
        }
        await scope.backOff(0);
        if (scope.waitLeftMs === 0)
            call = tryOnce;
    }
}
/** Renews a place in the queue until it holds the lock, and gives it up if the wait ends first. */
async function awaitGrant(cluster, place, ttlMs, scope) {
    // A hung node must not use up the TTL.
    const pollMs = Math.min(ttlMs * RENEW_AFTER, MAX_SILENT_WAIT_MS);
    const poll = { ...lockRenewalCall(place), waits: true, pollMs, silenceMs: renewalSilenceMs(ttlMs) };
    const leave = (timeoutMs) => cluster.send(unlockCall(place), new Scope(timeoutMs)).catch(ignoring("not_held"));
    try {
        do {
            const contender = await cluster.send(poll, scope);
            if (!contender.waiting)
                return contender;
        } while (scope.waitLeftMs > 0);
    }
    catch (error) {
        // If this fails too, the place expires with its lease.
        if (!hasReason(error, ...TICKET_GONE))
            await leave(CLEANUP_TIMEOUT_MS).catch(() => { });
        throw error;
    }
    const name = JSON.stringify(place.lock);
    await leave(Math.max(Math.min(scope.leftMs, ttlMs), CLEANUP_TIMEOUT_MS)).catch((error) => {
        throw new KvdError("outcome_unknown", `the request for lock ${name} may stay queued until its lease expires: ${error}`);
    });
    throw new KvdError("locked", `lock ${name} is still held by another client at the end of the wait`);
}
async function popMessage(cluster, queue, options) {
    const params = toParams(options, "wait", "visibility", "maxAttempts", "maxInFlight");
    const call = {
        method: "POST",
        route: toRoute("queues", queue, "pop"),
        params: { ...params, worker: processName() },
        waits: true,
        pollMs: MAX_SILENT_WAIT_MS,
    };
    const scope = cluster.scope(options, options.wait);
    const release = (message, cleanup) => cluster.send(messageCall(queue, message, "release"), cleanup);
    for (;;) {
        const message = await waitOnce(cluster, call, scope, release).catch((error) => {
            // The key of a wait can expire during an outage. A message that the request has taken returns by itself.
            if (!hasReason(error, "request_expired") || scope.waitLeftMs === 0)
                throw explainOldNode(error);
            return undefined;
        });
        if (message || scope.waitLeftMs === 0)
            return message;
        await scope.backOff(0);
    }
}
/** Waits once for a source. */
function findSource(cluster, selection, scope) {
    const route = toRoute("queue-sets", selection.name, "source");
    const params = { dead: selection.dead, max_in_flight: selection.maxInFlight };
    return cluster.send({ method: "GET", route, params, waits: true, pollMs: MAX_SILENT_WAIT_MS }, scope);
}
/**
 * Pops once for a worker, and waits unless that is from a source. If the caller cancels, it returns the messages that
 * have to be given back.
 */
async function popBatch(cluster, selection, params, scope) {
    const { name, isSet, dead, maxInFlight } = selection;
    const limited = { ...params, max_in_flight: maxInFlight };
    const call = isSet
        ? setCall(selection, "pop", limited)
        : { ...batchCall(name, "batch/pop", { ...limited, dead }), waits: true, pollMs: MAX_SILENT_WAIT_MS };
    const started = performance.now();
    let response;
    try {
        response = await waitOnce(cluster, call, scope, (late) => {
            response = late;
        });
    }
    catch (error) {
        // The key of a wait can expire during an outage. Messages that the request has taken return by themselves.
        if (!response && !hasReason(error, "request_expired"))
            throw error;
    }
    if (!response) {
        if (!isSet)
            await scope.backOff(0);
        return undefined;
    }
    const { messages, waited_ms = 0, queue = name, shard = 0 } = response;
    return {
        messages: messages.map((message) => Object.assign(message, { queue: message.queue ?? queue })),
        shard,
        isAlone: messages.some(({ alone }) => alone),
        since: started + waited_ms,
    };
}
/** If the caller cancels, a retry without a wait ends the request, and reveals what has to be given back. */
async function waitOnce(cluster, call, scope, undo) {
    scope.signal?.throwIfAborted();
    const write = new KeyedWrite(cluster.keys);
    const keyed = { ...call, write };
    try {
        return await cluster.send(keyed, scope);
    }
    catch (error) {
        if (!scope.signal?.aborted)
            throw error;
    }
    if (!write.isPending)
        throw scope.signal.reason;
    try {
        const cleanup = new Scope(CLEANUP_TIMEOUT_MS);
        const got = await cluster.send(keyed, cleanup);
        if (got)
            await undo(got, cleanup);
    }
    catch {
        // There was no grant or delivery, or it will expire.
    }
    throw scope.signal.reason;
}
// Fractions of a claim's TTL.
const RENEW_AFTER = 1 / 3;
const RENEWAL_TIMEOUT = 1 / 5; // per attempt, so that an unreachable node leaves time to try others
const LOST_AFTER = 0.9; // the rest allows for clock drift, and for the holder to stop
function renewalSilenceMs(ttlMs) {
    return Math.min(ttlMs * RENEWAL_TIMEOUT, ATTEMPT_TIMEOUT_MS);
}
/** Renews a lock, and tracks until when it is certain to be held. */
class Claim {
    silenceMs;
    #cluster;
    #renewal;
    #ttlMs;
    #loss;
    #controller = new AbortController();
    #deadline = Infinity;
    #cancelTimer = () => { };
    constructor(cluster, renewal, ttlMs, loss) {
        this.silenceMs = renewalSilenceMs(ttlMs);
        this.#cluster = cluster;
        this.#renewal = { ...renewal, silenceMs: this.silenceMs };
        this.#ttlMs = ttlMs;
        this.#loss = loss;
    }
    get signal() {
        return this.#controller.signal;
    }
    get lost() {
        if (performance.now() >= this.#deadline)
            this.end();
        return this.signal.aborted;
    }
    /** Starts the renewals, which continue until the claim ends. The signal interrupts only this method. */
    async start(requested, signal) {
        let renewed = requested;
        if (performance.now() - requested > this.#ttlMs * RENEW_AFTER) {
            // The TTL began at an unknown time during the wait. A renewal gives it a known start.
            renewed = await this.#renew(new Scope(this.#ttlMs, signal));
        }
        void this.#keepRenewing(renewed);
    }
    /** Returns how much longer the claim would have been certain, which is not positive after a loss. */
    end() {
        const leftMs = this.#deadline - performance.now();
        this.#deadline = -Infinity;
        this.#cancelTimer();
        this.#controller.abort(this.#loss);
        return leftMs;
    }
    async #keepRenewing(started) {
        // A renewal that succeeds too late does not undo a loss.
        for (let renewed = started; !this.lost; renewed = await this.#renew(new Scope(Infinity, this.signal))) {
            this.#deadline = renewed + this.#ttlMs * LOST_AFTER;
            this.#cancelTimer();
            this.#cancelTimer = atTime(this.#deadline, () => this.end());
            if (!this.lost)
                await pause(renewed + this.#ttlMs * RENEW_AFTER - performance.now(), this.signal);
        }
    }
    /** Returns when the successful attempt began, which is before the TTL restarted, or else -Infinity. */
    async #renew(scope) {
        for (let node = this.#cluster.current; !this.lost && !scope.isOver; node = this.#cluster.failOver(node)) {
            const started = performance.now();
            try {
                await node.send(this.#renewal, scope);
                return started;
            }
            catch (error) {
                if (!isRetryable(error) || scope.isOver)
                    break;
                await scope.backOff(1, error);
            }
        }
        return -Infinity;
    }
}
/** For a lock that the client knows anything about, a function that reports whether it is lost or released. */
const lossChecks = new WeakMap();
function isKnownLost(lock) {
    return lossChecks.get(lock)?.() ?? false;
}
async function renewLock(cluster, lock, scope) {
    await sendForLock(cluster, lock, lockRenewalCall(lock), scope);
}
async function releaseLock(cluster, lock, scope) {
    await sendForLock(cluster, lock, unlockCall(lock), scope);
    lossChecks.set(lock, () => true);
}
async function sendForLock(cluster, lock, call, scope) {
    try {
        await cluster.send(call, scope);
    }
    catch (error) {
        if (hasReason(error, ...TICKET_GONE))
            lossChecks.set(lock, () => true);
        throw error;
    }
}
async function holdLock(cluster, name, given, work) {
    const options = copyCallOptions(given, "ttl", "wait", "owner", "shared");
    checkCallback("the last argument of hold", work);
    const requested = performance.now();
    const lock = await acquireLock(cluster, name, options);
    const loss = new KvdError("lock_lost", `lock ${JSON.stringify(name)} was not renewed in time, or has been released`);
    const ttlMs = toMs("ttl", options.ttl ?? DEFAULT_LOCK_TTL);
    const claim = new Claim(cluster, lockRenewalCall(lock), ttlMs, loss);
    lossChecks.set(lock, () => claim.lost);
    const scope = new LockScope(lock, cluster.id, () => isKnownLost(lock));
    // The caller's signal tells the work to stop, but the lock is renewed until it has.
    const stop = new AbortController();
    // The listeners of the signal are part of the work, so their writes are fenced too.
    const abort = (reason) => withFences(scope.fences, () => stop.abort(reason));
    const ignoreCaller = onAbort(options.signal, abort);
    onAbort(claim.signal, abort);
    const held = {
        lock,
        signal: stop.signal,
        get lost() {
            return claim.lost;
        },
    };
    let result;
    let wasHeld;
    try {
        await claim.start(requested, options.signal);
        stop.signal.throwIfAborted();
        result = await scope.run(() => work(held));
    }
    catch (error) {
        // Node's own functions wrap the reason of an aborted signal.
        throw stop.signal.aborted && error instanceof Error && error.cause === stop.signal.reason ? error.cause : error;
    }
    finally {
        ignoreCaller();
        wasHeld = await releaseClaim(cluster, lock, claim, options);
    }
    if (!wasHeld)
        throw loss;
    return result;
}
/** Runs work in the scope of a lock that the caller renews and releases. */
async function runFenced(cluster, lock, work) {
    const fence = toFence(lock);
    checkCallback("the last argument of fenced", work);
    // If another process has acquired the lock, this may be the client's first request.
    if (cluster.id === undefined)
        await cluster.send({ ...KEY_REQUEST, isRepeatable: true }, cluster.scope());
    return new LockScope(fence, cluster.id, () => isKnownLost(lock)).run(work);
}
/** Returns whether the lock was held until now. If the release fails, the lock expires instead. */
async function releaseClaim(cluster, lock, claim, { timeout }) {
    const leftMs = claim.end();
    const scope = new Scope(Math.min(Math.max(leftMs, CLEANUP_TIMEOUT_MS), cluster.scope({ timeout }).leftMs));
    try {
        await cluster.send({ ...unlockCall(lock), silenceMs: claim.silenceMs }, scope);
    }
    catch (error) {
        if (hasReason(error, "not_held"))
            return false;
    }
    return leftMs > 0;
}
// What a handler can throw or return, and the reason that its job then keeps.
/** kvd rejects a settle with a longer delay, which would end the worker. */
const MAX_DELAY_MS = 10 * 365 * 24 * 3600 * 1000;
/** Throw or return it from a handler to run the job again after a delay, without using up an attempt. */
export class Snooze extends Error {
    name = "Snooze";
    delay;
    constructor(delay) {
        super(`for ${delay}`);
        this.delay = formatMs(Math.min(toMs("the delay", delay), MAX_DELAY_MS));
    }
}
/** Throw or return it from a handler to make the job a dead letter now. It takes the arguments of Error. */
export class GiveUp extends Error {
    name = "GiveUp";
}
/** It also recognizes the errors of another realm, such as Node's own under Jest. */
function isError(value) {
    return value instanceof Error || types.isNativeError(value);
}
/** Describes an error and all that it wraps, outermost first, as far as a job can keep that. */
function describeFailure(thrown) {
    let reason = "";
    const errors = new Set([thrown]);
    for (const error of errors) {
        if (reason.length >= MAX_REASON_BYTES)
            break;
        if (error !== thrown)
            reason += "; caused by ";
        // A handler can throw any value, even one whose getters or conversion to a string throw.
        try {
            reason += isError(error) || typeof error === "string" ? String(error) : inspect(error);
            if (isError(error))
                for (const inner of wrappedBy(error))
                    errors.add(inner);
        }
        catch {
            reason += "the handler threw a value that cannot be printed";
        }
    }
    return toReason(reason).toString();
}
/** Returns the cause of an error, the members of an AggregateError, and both halves of a SuppressedError. */
function wrappedBy(wrapper) {
    const { cause, errors, error, suppressed } = wrapper;
    const members = Array.isArray(errors) ? errors.slice(0, MAX_REASON_BYTES) : [];
    const halves = suppressed === undefined ? [] : [error, suppressed];
    return [cause, ...members, ...halves].filter((inner) => inner !== undefined && inner !== null);
}
// A message that a worker has taken, and the job that its handler sees.
/** The messages that the application has acknowledged or tried to return. A worker leaves them alone. */
const settledMessages = new WeakSet();
/** A handler that was aborted may have stopped halfway, and kvd accepts an ack until the next delivery. */
function requireNotLost(message) {
    if (message.signal?.aborted && message.lost)
        throw message.signal.reason;
}
/** The messages whose ack the application has sent, whatever has become of that. */
const sentAcks = new WeakSet();
/** Must precede each request that acknowledges a message. */
function beginAck(message) {
    requireNotLost(message);
    sentAcks.add(message);
}
class TakenJob {
    job;
    /** Whether it may have crashed its last worker. */
    isAlone;
    shard;
    receivedAt = performance.now();
    /** When the next renewal is due. */
    renewAt = 0;
    /** When another worker may be about to get the message. */
    lostAt = 0;
    /** Whether the visibility timeout is known to have most of its length left, so that a handler may start. */
    isConfirmed = false;
    /** Whether the message has gone missing after its handler sent an ack, which may be the cause. */
    isLossInDoubt = false;
    /** Whether it is held only until its aborted handler returns. */
    isWindingDown = false;
    /** Whether its last batch has stalled, so that it needs a request of its own. */
    hasStalled = false;
    /** Why the handler must stop. */
    abortReason;
    /** Cancels the time limit. */
    cancelTimer;
    /** It is created on demand, because it costs more than all the rest of a job. */
    #controller;
    /** checkClock aborts the job if its lostAt has passed, which a blocked event loop would otherwise hide. */
    constructor(message, batch, checkClock) {
        this.isAlone = batch.isAlone;
        this.shard = batch.shard;
        const taken = this;
        this.job = {
            ...message,
            get signal() {
                return taken.#signal;
            },
            get lost() {
                checkClock(taken);
                return taken.abortReason !== undefined && !taken.isSettled;
            },
        };
    }
    get isSettled() {
        return settledMessages.has(this.job);
    }
    get hasSentAck() {
        return sentAcks.has(this.job);
    }
    get #signal() {
        this.#controller ??= new AbortController();
        if (this.abortReason)
            this.#controller.abort(this.abortReason);
        return this.#controller.signal;
    }
    /** The first reason stays. */
    abort(reason) {
        this.abortReason ??= reason;
        this.cancelTimer?.();
        this.#controller?.abort(this.abortReason);
    }
}
// Renews the jobs of a worker and reports their outcomes. One batch is in flight, and the next one carries all that has
// become due meanwhile. A batch has a request for each shard, so that only the jobs of an unavailable one stall.
//
// A request waits while a transaction in doubt locks any of its jobs. So a job takes a second lane if its handler has
// sent its own ack, or its batch has stalled. There it has requests of its own, and occupies no handler.
// A stalled batch stays in flight, because the cluster may only be slow. The second lane would then not keep up.
const WORKER_RETRY_MS = 1_000;
/** How long a request occupies the first lane. */
const STALL_MS = 2_000;
/** Limits the requests of the second lane. */
const MAX_SINGLE_SETTLES = 16;
/** With one more entry, a request stays below the 1 MiB that nginx accepts by default, at 3 bytes per code unit. */
const MAX_BATCH_LENGTH = 320 << 10;
class Lane {
    maxSenders;
    maxJobs;
    unsent = [];
    outcomesInFlight = 0;
    /** Each has one batch in flight. */
    senders = 0;
    /** Whether the last batch has failed, and is being retried. */
    hasFailed = false;
    constructor(maxSenders, maxJobs) {
        this.maxSenders = maxSenders;
        this.maxJobs = maxJobs;
    }
    get hasOutcomes() {
        return this.unsent.length + this.outcomesInFlight > 0;
    }
}
/** Reports whether a request of a worker may succeed if it is sent again with a new idempotency key. */
function isTransient(error) {
    const unknown = ["outcome_unknown", "answer_lost", "request_expired", "attempt_void"];
    return hasReason(error, ...unknown, "unavailable", "internal", "over_quota");
}
class Settler {
    #cluster;
    #selection;
    #visibilityMs;
    #outage;
    #events;
    #renewal;
    #closed = new AbortController();
    /** The jobs to renew. */
    #held = new Set();
    /** Those of them whose renewal is due, or in flight. */
    #due = new Set();
    /** The jobs whose renewal is in flight. */
    #renewing = new Set();
    #main = new Lane(1, MAX_BATCH);
    #inDoubt = new Lane(MAX_SINGLE_SETTLES, 1);
    #timerAt = Infinity;
    #cancelTimer = () => { };
    constructor(cluster, selection, visibilityMs, outage, events) {
        this.#selection = selection;
        this.#cluster = cluster;
        this.#visibilityMs = visibilityMs;
        this.#outage = outage;
        this.#events = events;
        this.#renewal = { outcome: "renew", visibility: formatMs(visibilityMs) };
    }
    get held() {
        return this.#held;
    }
    /** Each of them occupies a handler. */
    get unsentOutcomes() {
        return this.#main.unsent.length;
    }
    get hasMainOutcomes() {
        return this.#main.hasOutcomes;
    }
    get hasOutcomes() {
        return this.#main.hasOutcomes || this.#inDoubt.hasOutcomes;
    }
    /** Whether the outcomes of further jobs would only pile up. */
    get isBackedUp() {
        return this.#main.hasFailed || this.#inDoubt.unsent.length >= MAX_BATCH;
    }
    isHeld(taken) {
        return this.#held.has(taken);
    }
    /** Renews jobs from now on. Their visibility timeout has begun at `since` or later. */
    hold(jobs, since) {
        const now = performance.now();
        const renewAt = since + this.#visibilityMs * RENEW_AFTER;
        const isConfirmed = now < renewAt;
        for (const taken of jobs) {
            taken.renewAt = renewAt;
            taken.isConfirmed = isConfirmed;
            // After a retried pop, only a renewal tells how much time is left. No handler runs until then.
            taken.lostAt = (isConfirmed ? since : now) + this.#visibilityMs * LOST_AFTER;
            this.#held.add(taken);
        }
        this.#checkAt(renewAt);
    }
    /** Ends the renewals of a job and sends its outcome, unless it has been lost or settled before. */
    finish(taken, outcome) {
        if (this.#drop(taken) && !taken.isSettled)
            this.#enqueue({ taken, outcome });
    }
    /** Reports the loss of a job whose time is up. */
    checkClock(taken, now = performance.now()) {
        if (!this.#held.has(taken))
            return;
        if (taken.isSettled)
            this.#drop(taken);
        else if (now >= lossTime(taken))
            this.#events.onLoss(taken, lossOf(taken, "was not renewed in time"), false);
    }
    /** Gives up. The jobs without a confirmed outcome return after their visibility timeout. */
    close() {
        this.#closed.abort(new KvdError("outcome_unknown", "the worker has stopped before a node confirmed the outcome"));
        this.#cancelTimer();
    }
    #drop(taken) {
        this.#due.delete(taken);
        return this.#held.delete(taken);
    }
    /** One timer serves all jobs. It may fire for one that has finished. */
    #checkAt(time) {
        if (time >= this.#timerAt || this.#closed.signal.aborted)
            return;
        this.#cancelTimer();
        this.#timerAt = time;
        this.#cancelTimer = atTime(time, () => this.#checkAll());
    }
    #checkAll() {
        const now = performance.now();
        for (const taken of this.#held)
            this.checkClock(taken, now);
        let next = Infinity;
        for (const taken of this.#held) {
            if (now >= taken.renewAt)
                this.#due.add(taken);
            next = Math.min(next, now >= taken.renewAt ? lossTime(taken) : taken.renewAt);
        }
        this.#timerAt = Infinity;
        this.#checkAt(next);
        this.#startRenewing();
    }
    #laneOf(taken) {
        return taken.hasSentAck || taken.hasStalled ? this.#inDoubt : this.#main;
    }
    #enqueue(settlement) {
        const lane = this.#laneOf(settlement.taken);
        lane.unsent.push(settlement);
        this.#startSending(lane);
    }
    #dueIn(lane) {
        return [...this.#due].filter((taken) => this.#laneOf(taken) === lane && !this.#renewing.has(taken));
    }
    #hasWork(lane) {
        return lane.unsent.length > 0 || this.#dueIn(lane).length > 0;
    }
    #startRenewing() {
        for (const taken of this.#due)
            if (!this.#renewing.has(taken))
                this.#startSending(this.#laneOf(taken));
    }
    #startSending(lane) {
        if (lane.senders === lane.maxSenders)
            return;
        lane.senders++;
        // The handlers that finish in this turn of the event loop share the request.
        setImmediate(() => this.#sendAll(lane));
    }
    async #sendAll(lane) {
        for (;;) {
            this.#startRenewing(); // a job may have changed its lane since it became due
            if (!this.#hasWork(lane))
                break;
            const requests = this.#nextBatch(lane);
            const outcomes = requests.flatMap(({ batch }) => batch).filter(({ outcome }) => outcome !== this.#renewal).length;
            lane.outcomesInFlight += outcomes;
            this.#events.onProgress();
            const failures = await Promise.all(requests.map((request) => this.#send(lane, request)));
            lane.hasFailed = failures.includes(true);
            lane.outcomesInFlight -= outcomes;
            if (lane.hasFailed)
                await pause(WORKER_RETRY_MS, this.#closed.signal);
        }
        lane.senders--;
        lane.hasFailed = false;
        this.#events.onProgress();
    }
    /** Renewals come first, because they have a deadline. */
    #nextBatch(lane) {
        const renewals = this.#dueIn(lane).map((taken) => ({ taken, outcome: this.#renewal }));
        const byShard = new Map();
        let count = 0;
        let length = 0;
        for (const settlement of [...renewals, ...lane.unsent]) {
            if (count === lane.maxJobs || length > MAX_BATCH_LENGTH)
                break;
            const { job, shard } = settlement.taken;
            const entry = JSON.stringify({
                queue: this.#selection.isSet ? job.queue : undefined,
                id: job.id,
                ...settlement.outcome,
            });
            length += entry.length;
            count++;
            const request = byShard.get(shard) ?? { batch: [], entries: [] };
            byShard.set(shard, request);
            request.entries.push(entry);
            request.batch.push(settlement);
            if (settlement.outcome === this.#renewal)
                this.#renewing.add(settlement.taken);
        }
        lane.unsent.splice(0, Math.max(count - renewals.length, 0));
        return [...byShard.values()];
    }
    /** Returns whether the request has failed, and is being retried. */
    async #send(lane, { batch, entries }) {
        const { isSet } = this.#selection;
        const call = {
            ...(isSet ? setCall(this.#selection, "settle") : batchCall(batch[0].taken.job.queue, "settle")),
            body: Buffer.from(`{"jobs":[${entries.join(",")}]}`),
            silenceMs: renewalSilenceMs(this.#visibilityMs),
            isRepeatable: isSet || batch.every(({ outcome }) => outcome === this.#renewal),
            isRenewal: true,
        };
        const scope = new Scope(RETRY_WINDOW_MS, this.#closed.signal);
        scope.outage = this.#outage;
        scope.outlastsOutages = true;
        const started = performance.now();
        const response = this.#cluster.send(call, scope).then((settled) => {
            // Without an idempotency key, a resend finds the deliveries missing that it has ended itself.
            if (isSet && scope.wasResent)
                for (const settlement of batch)
                    settlement.mayBeApplied = true;
            return { settled };
        }, (error) => ({ error }));
        const result = await (lane === this.#main ? unlessStalled(response) : response);
        for (const { taken, outcome } of batch)
            if (outcome === this.#renewal)
                this.#renewing.delete(taken);
        if (result && "error" in result)
            return this.#recordFailure(lane, batch, result.error);
        if (result)
            this.#recordSuccess(batch, started, result.settled);
        else {
            this.#resendSingly(batch);
            response.then((late) => "settled" in late && this.#recordLateSuccess(batch, started, late.settled));
        }
        return false;
    }
    #recordSuccess(batch, started, settled) {
        const missing = new Set(settled.missing);
        const rejected = new Map(settled.rejected?.map(({ index, reason, message }) => [index, new KvdError(reason, message)]));
        for (const [index, { taken, outcome, mayBeApplied }] of batch.entries()) {
            const isMissing = missing.has(this.#selection.isSet ? index : taken.job.id);
            const rejection = rejected.get(index);
            if (rejection)
                this.#recordRejection(taken, outcome, rejection);
            else if (outcome === this.#renewal)
                this.#recordRenewal(taken, started, isMissing);
            else if (isMissing && outcome.outcome === "ack" && !mayBeApplied)
                this.#events.onUnsettled(taken, missingError(taken));
        }
    }
    /** Leaves a job to its visibility timeout. Only a renewal that was not denied is sent again. */
    #recordRejection(taken, outcome, error) {
        const isDue = outcome === this.#renewal && this.#due.delete(taken);
        if (isDue && error.reason === "denied") {
            this.#drop(taken);
            this.#events.onLoss(taken, error, false);
            return;
        }
        this.#events.onUnsettled(taken, error);
        if (!isDue)
            return;
        taken.renewAt = Math.min(performance.now() + WORKER_RETRY_MS, lossTime(taken));
        this.#checkAt(taken.renewAt);
    }
    #recordRenewal(taken, started, isMissing) {
        // A renewal that succeeds too late does not undo a loss.
        this.checkClock(taken);
        const renewAt = started + this.#visibilityMs * RENEW_AFTER;
        const isOvertaken = renewAt < taken.renewAt;
        if (isOvertaken || !this.#due.delete(taken))
            return;
        if (isMissing) {
            this.#drop(taken);
            this.#events.onLoss(taken, missingError(taken), true);
            return;
        }
        taken.renewAt = renewAt;
        taken.lostAt = started + this.#visibilityMs * LOST_AFTER;
        taken.isConfirmed = true;
        taken.hasStalled = false;
        this.#checkAt(taken.renewAt);
    }
    /** Another client may have locked any of the jobs. */
    #resendSingly(stalled) {
        for (const settlement of stalled) {
            settlement.taken.hasStalled = true;
            settlement.mayBeApplied = true;
            if (settlement.outcome !== this.#renewal)
                this.#enqueue(settlement);
        }
    }
    /** Withdraws the outcomes that a stalled batch has applied. The jobs that it has renewed return to the first lane. */
    #recordLateSuccess(stalled, started, settled) {
        this.#recordSuccess(stalled, started, settled);
        for (const { taken, outcome } of stalled)
            if (outcome === this.#renewal)
                taken.hasStalled = false;
        const applied = new Set(stalled);
        for (const settlement of this.#inDoubt.unsent.splice(0))
            if (!applied.has(settlement))
                this.#enqueue(settlement);
        this.#events.onProgress();
    }
    /** An ID names one delivery, so an outcome can be sent again. Returns whether there is something to retry. */
    #recordFailure(lane, batch, error) {
        const isClosed = this.#closed.signal.aborted;
        if (!isClosed && hasReason(error, "invalid") && batch.some(isHiddenRelease)) {
            const finished = batch.filter(({ outcome }) => outcome !== this.#renewal);
            lane.unsent = [...finished.map((settlement) => this.#forPreviousRelease(settlement)), ...lane.unsent];
            return true;
        }
        if (isClosed)
            this.#due.clear();
        else if (isTransient(error))
            this.#outage.report(error);
        else
            this.#events.onPermanentError(error);
        // An outage may have stopped the visibility timeouts too. Other errors could recur for the same jobs forever.
        const isOutage = hasReason(error, "unavailable", "outcome_unknown");
        const retries = [];
        for (const { taken, outcome } of batch) {
            if (outcome === this.#renewal)
                continue;
            const isRetried = !isClosed && isTransient(error) && (isOutage || performance.now() < taken.lostAt);
            if (isRetried)
                retries.push({ taken, outcome, mayBeApplied: true });
            else
                this.#events.onUnsettled(taken, error);
        }
        lane.unsent = [...retries, ...lane.unsent];
        return this.#hasWork(lane);
    }
    /** The nodes of 1.5 reject a hidden release. A renewal also keeps a name taken, but costs its job an attempt. */
    #forPreviousRelease(settlement) {
        if (!isHiddenRelease(settlement))
            return settlement;
        const { taken } = settlement;
        return { taken, outcome: taken.isWindingDown ? { ...this.#renewal } : { outcome: "release", alone: true } };
    }
}
/** Resolves to undefined if the response takes longer than STALL_MS. */
function unlessStalled(response) {
    return new Promise((resolve) => {
        const cancel = atTime(performance.now() + STALL_MS, () => resolve(undefined));
        response.then(resolve).then(cancel);
    });
}
function isHiddenRelease({ outcome }) {
    return outcome.alone === true && outcome.delay !== undefined;
}
function lossTime(taken) {
    return taken.isWindingDown ? Infinity : taken.lostAt;
}
function lossOf({ job }, cause) {
    return new KvdError("not_taken", `message ${job.id} ${cause}`);
}
function missingError(taken) {
    return lossOf(taken, "has been canceled, deleted or delivered again");
}
// When a worker runs a suspect: a job that may have crashed its last worker. The rules are those of
// client/concurrency/workerisolation.go, which explains them.
class Isolation {
    probationMs;
    #settler;
    #visibilityMs;
    #lastAttempt;
    /** When the last pause for a suspect ended. */
    #resumedAt = -Infinity;
    /** Since when suspects have followed each other. */
    #turnBegan = -Infinity;
    constructor(settler, visibilityMs, maxAttempts) {
        this.probationMs = visibilityMs / 2;
        this.#settler = settler;
        this.#visibilityMs = visibilityMs;
        this.#lastAttempt = maxAttempts || Infinity;
    }
    /** Decides on a suspect that is not held yet. Unless it is postponed, the worker then pauses until it is quiet. */
    admit() {
        const now = performance.now();
        if (now >= this.#resumedAt + this.probationMs)
            this.#turnBegan = now;
        if (now >= this.#turnBegan + this.#visibilityMs || this.#hasLongJobAtRisk(now))
            return "postpone";
        return this.isQuiet ? "start" : "release";
    }
    resume() {
        this.#resumedAt = performance.now();
    }
    /** When no held job is on probation any more. */
    get probationEnd() {
        let latest = -Infinity;
        for (const { receivedAt } of this.#settler.held)
            latest = Math.max(latest, receivedAt);
        return latest + this.probationMs;
    }
    /** Whether no job is on probation, and a crash would lose no outcome. */
    get isQuiet() {
        return !this.#settler.hasMainOutcomes && performance.now() >= this.probationEnd;
    }
    #hasLongJobAtRisk(now) {
        return [...this.#settler.held].some(({ job, isAlone, receivedAt }) => (isAlone || job.attempts >= this.#lastAttempt) && now >= receivedAt + this.probationMs);
    }
}
// Decides where a worker for a prefix pops next. One search finds shards with jobs, and those take turns with all free
// handlers. docs/internals/queues.md explains the rules.
/** When a pop is overdue. A shard that is always slower gets twice its latency. */
const MIN_PATIENCE_MS = 500;
/** How often a busy worker searches. Otherwise its queues would seem to have no worker. */
const PRESENCE_INTERVAL_MS = 5_000;
/** Follows a search that has found only a shard whose pop is in flight. */
const SEARCH_PAUSE_MS = 250;
class Feeds {
    #find;
    #onChange;
    /** The one that has gone longest without a pop comes first. */
    #inTurn = [];
    /** Precedes them all. */
    #kept;
    #lastPop;
    #isSearching = false;
    #isClosed = false;
    #cancelNextSearch = () => { };
    /** find must not throw. */
    constructor(find, onChange) {
        this.#find = find;
        this.#onChange = onChange;
    }
    get isReady() {
        return this.#inTurn.some(({ state }) => state === "ready");
    }
    get isPopping() {
        return this.#inTurn.some(({ state }) => state === "popping");
    }
    /** Whether the last pop should give up its handlers to another feed. */
    get isOverdue() {
        return this.#lastPop?.isOverdue ?? false;
    }
    /** Ends the searches. */
    close() {
        this.#isClosed = true;
        this.#cancelNextSearch();
    }
    /** Starts a search, unless one is in flight. Each schedules the next. */
    async search() {
        if (this.#isSearching)
            return;
        this.#cancelNextSearch();
        this.#isSearching = true;
        let found;
        while (!found && !this.#isClosed)
            found = await this.#find();
        this.#isSearching = false;
        if (!found || this.#isClosed)
            return;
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
    async pop(count, send, receive) {
        const feed = this.#kept ?? this.#inTurn.find(({ state }) => state === "ready");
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
        if (batch)
            feed.latencyMs = performance.now() - started;
        feed.state = batch?.messages.length === count && batch.shard === feed.shard ? "ready" : "empty";
        receive(batch);
        void this.search();
        this.#onChange();
    }
    /** Lets the worker return for a suspect that it has given back. The jobs of other shards would make it busy again. */
    keepTurn() {
        this.#kept = this.#lastPop?.feed;
        if (this.#kept)
            this.#kept.state = "ready";
    }
}
// Runs a handler for the messages of a queue, or of all under a prefix. One pop at a time requests as many jobs as
// handlers are free.
/** How long after the grace a stopping worker waits for its last outcomes to be confirmed. */
const LAST_SETTLE_MS = ATTEMPT_TIMEOUT_MS;
/** How long a shutdown waits for the aborted handlers of named jobs. */
const STOP_WAIT_MS = 3_000;
const ACK = { outcome: "ack" };
const RELEASE = { outcome: "release" };
/** The outcome that undoes a delivery. */
function releaseOf({ isAlone }) {
    return isAlone ? { ...RELEASE, alone: true } : RELEASE;
}
/** The outcome that undoes a delivery, but leaves its job in flight for some time. */
function hiddenRelease(delayMs) {
    return { ...RELEASE, alone: true, delay: formatMs(delayMs) };
}
function workerSettings(queue, options) {
    const limits = ["concurrency", "timeout", "grace", "visibility", "maxAttempts", "backoff", "maxBackoff"];
    checkOptions(options, ["signal", ...limits, "dead", "asPrefix", "maxInFlight", "onError"]);
    toRoute("queues", queue);
    const selection = {
        name: String(queue),
        isSet: toFlag("asPrefix", options.asPrefix ?? false) ?? false,
        dead: toFlag("dead", options.dead ?? false),
        maxInFlight: options.maxInFlight === undefined ? undefined : toMaxInFlight("maxInFlight", options.maxInFlight),
    };
    const backoffMs = toMs("backoff", options.backoff ?? 1);
    const settings = {
        signal: new Scope(0, options.signal).signal,
        concurrency: toCount("concurrency", options.concurrency ?? 1),
        timeoutMs: toMs("timeout", options.timeout ?? Infinity),
        graceMs: toMs("grace", options.grace ?? 20),
        visibilityMs: toMs("visibility", options.visibility ?? 30),
        maxAttempts: options.maxAttempts === undefined ? undefined : toCount("maxAttempts", options.maxAttempts),
        selection,
        backoffMs,
        maxBackoffMs: toMs("maxBackoff", options.maxBackoff ?? Math.max(300, backoffMs / 1000)),
        onError: options.onError ?? ((error, message) => printWorkerError(selection, error, message)),
    };
    checkFunction("onError", settings.onError);
    if (settings.concurrency === 0)
        throw invalid("concurrency", options.concurrency, "at least 1");
    if (settings.timeoutMs === 0)
        throw invalid("timeout", options.timeout, "positive, or Infinity for no limit");
    if (settings.visibilityMs < 1000)
        throw invalid("visibility", options.visibility, "at least 1 second");
    if (settings.visibilityMs === Infinity)
        throw invalid("visibility", Infinity, "a finite duration");
    if (Math.max(backoffMs, settings.maxBackoffMs) === Infinity)
        throw invalid("the backoff", Infinity, "a finite duration");
    return settings;
}
function printWorkerError({ name, isSet }, error, message) {
    const queue = isSet ? (message?.queue ?? name) : name;
    const id = message && (message.name ?? message.push_id ?? message.id);
    const job = message ? `, job ${JSON.stringify(id)}, attempt ${message.attempts}` : "";
    // The stack of an abort would show only the worker's own code.
    const isAbort = hasReason(error, "not_taken", "time_limit");
    console.error("kvd: worker of queue %j%s:", queue, job, isAbort ? error.message : error);
}
class QueueWorker {
    #cluster;
    #handler;
    #settings;
    #outage;
    #settler;
    #isolation;
    /** Only for a prefix. */
    #feeds;
    #stop = new AbortController();
    /** Those of the call of `work`. Timers and signals can lead to the application's callbacks from any other scope. */
    #fences = currentFences();
    /** The number of handlers that have not returned, even if they were aborted. */
    #running = 0;
    /** The jobs of those that were not aborted. */
    #active = new Set();
    /** The named jobs of those that were aborted, with the outcomes that wait for them. */
    #windingDown = new Map();
    /** What has ended the worker, if not its signal. */
    #failure;
    /** Makes #until check its condition again. */
    #wake = () => { };
    constructor(cluster, queue, handler, options) {
        checkCallback("the handler", handler);
        this.#cluster = cluster;
        this.#handler = handler;
        this.#settings = workerSettings(queue, options);
        this.#outage = cluster.newOutageReporter((error) => this.#report(error));
        this.#settler = new Settler(cluster, this.#settings.selection, this.#settings.visibilityMs, this.#outage, {
            onLoss: (taken, error, isMissing) => this.#recordLoss(taken, error, isMissing),
            onUnsettled: ({ job }, error) => this.#report(error, job),
            onPermanentError: (error) => this.#fail(error),
            onProgress: () => this.#wake(),
        });
        this.#isolation = new Isolation(this.#settler, this.#settings.visibilityMs, this.#settings.maxAttempts);
        const { selection } = this.#settings;
        const search = () => this.#request(Infinity, (scope) => findSource(cluster, selection, scope));
        if (selection.isSet)
            this.#feeds = new Feeds(search, () => this.#wake());
    }
    async run() {
        let cancelShutdown = () => { };
        onAbort(this.#stop.signal, () => {
            this.#feeds?.close();
            cancelShutdown = this.#beginShutdown();
        });
        const ignoreCaller = onAbort(this.#settings.signal, () => this.#stop.abort());
        this.#feeds?.search();
        while (!this.#isStopping) {
            await this.#until(() => this.#isStopping || this.#mayPop);
            if (this.#isStopping)
                break;
            const batch = await (this.#feeds ? this.#popInTurn(this.#feeds) : this.#pop(this.#popCount));
            if (batch)
                await this.#dispatch(batch);
        }
        await this.#until(() => this.#isIdle);
        ignoreCaller();
        cancelShutdown();
        this.#settler.close();
        if (this.#failure)
            throw this.#failure.error;
    }
    get #isStopping() {
        return this.#stop.signal.aborted;
    }
    get #freeHandlers() {
        return this.#settings.concurrency - this.#running - this.#settler.unsentOutcomes;
    }
    get #mayPop() {
        return this.#freeHandlers > 0 && !this.#settler.isBackedUp && (this.#feeds?.isReady ?? true);
    }
    /** A job that was aborted since the wait has its slot counted twice, until its outcome is sent. */
    get #popCount() {
        return Math.max(Math.min(this.#freeHandlers, MAX_BATCH), 1);
    }
    get #isIdle() {
        const hasRequests = this.#settler.hasOutcomes || this.#feeds?.isPopping;
        return this.#active.size === 0 && this.#windingDown.size === 0 && !hasRequests;
    }
    /** Only `run` waits, for one condition at a time. */
    async #until(condition) {
        while (!condition()) {
            await new Promise((resolve) => {
                this.#wake = resolve;
            });
        }
    }
    /** Returns no jobs if the pop is overdue and another shard has some. Those that it takes later are released. */
    async #popInTurn(feeds) {
        const count = this.#popCount;
        let result;
        let hasHandlers = true;
        const receive = (batch) => {
            result = { batch };
            if (batch && !hasHandlers)
                for (const taken of this.#hold(batch))
                    this.#settler.finish(taken, releaseOf(taken));
        };
        feeds.pop(count, (source) => this.#pop(count, source), receive);
        await this.#until(() => result !== undefined || (feeds.isOverdue && feeds.isReady));
        hasHandlers = false;
        return result?.batch;
    }
    /** After a stop, it still returns the messages that its request has taken. */
    #pop(count, source) {
        const { selection, visibilityMs, maxAttempts } = this.#settings;
        const params = { count, source, visibility: formatMs(visibilityMs), max_attempts: maxAttempts };
        return this.#request(selection.isSet ? 0 : Infinity, (scope) => popBatch(this.#cluster, selection, params, scope));
    }
    /** Sends a pop or a search. It returns undefined after an error. */
    async #request(wait, send) {
        const scope = this.#cluster.scope({ signal: this.#stop.signal }, wait);
        scope.outage = this.#outage;
        scope.outlastsOutages = true;
        try {
            return await send(scope);
        }
        catch (error) {
            if (this.#isStopping)
                return undefined;
            if (isTransient(error))
                this.#outage.report(error);
            else
                this.#fail(explainOldNode(error));
            await pause(WORKER_RETRY_MS, this.#stop.signal);
            return undefined;
        }
    }
    #hold(batch) {
        const checkClock = (taken) => this.#settler.checkClock(taken);
        const jobs = batch.messages.map((message) => new TakenJob(message, batch, checkClock));
        this.#settler.hold(jobs, batch.since);
        return jobs;
    }
    async #dispatch(batch) {
        const settler = this.#settler;
        const { isAlone } = batch;
        const admission = isAlone && !this.#isStopping ? this.#isolation.admit() : "start";
        const jobs = this.#hold(batch);
        if (admission === "release")
            this.#feeds?.keepTurn();
        // If a suspect waited here for the other jobs, a crash of one of them would cost it its last attempt.
        for (const taken of jobs) {
            if (admission === "release")
                settler.finish(taken, releaseOf(taken));
            if (admission === "postpone")
                settler.finish(taken, hiddenRelease(this.#isolation.probationMs));
        }
        await this.#until(() => this.#isStopping || jobs.every((taken) => !settler.isHeld(taken) || taken.isConfirmed));
        for (const taken of jobs) {
            // An earlier handler may have stopped the worker, or blocked the event loop.
            settler.checkClock(taken);
            if (this.#isStopping)
                settler.finish(taken, releaseOf(taken));
            else if (settler.isHeld(taken))
                void this.#handle(taken);
        }
        // The handlers that return immediately share the next pop. Only one is in flight, so the parts of a split batch would
        // keep waiting for each other. They return in this turn of the event loop, and the settler frees them in the next.
        await nextTurn();
        await nextTurn();
        if (isAlone && admission !== "postpone")
            await this.#pauseUntilQuiet();
    }
    async #pauseUntilQuiet() {
        const cancelTimer = atTime(this.#isolation.probationEnd, () => this.#wake());
        await this.#until(() => this.#isStopping || this.#isolation.isQuiet);
        cancelTimer();
        this.#isolation.resume();
    }
    async #handle(taken) {
        const { timeoutMs } = this.#settings;
        if (timeoutMs < Infinity) {
            taken.cancelTimer = atTime(performance.now() + timeoutMs, () => {
                this.#abort(taken, new KvdError("time_limit", `the handler has run for more than ${timeoutMs / 1000}s`));
            });
        }
        this.#running++;
        this.#active.add(taken);
        let failure;
        try {
            const result = await this.#handler(taken.job);
            if (isError(result))
                throw result;
            if (hasWork(result))
                await completeWork(result);
        }
        catch (error) {
            failure = { error };
        }
        taken.cancelTimer?.();
        this.#running--;
        this.#endWindDown(taken);
        this.#wake();
        if (this.#active.delete(taken)) {
            if (failure)
                this.#recordFailure(taken, failure.error);
            else
                this.#settler.finish(taken, ACK);
        }
        else if (taken.isLossInDoubt && (failure || !taken.isSettled)) {
            this.#recordFailure(taken, failure ? failure.error : taken.abortReason);
        }
    }
    #recordFailure(taken, error) {
        // Without its lock, the worker would use up the attempts of all jobs.
        const hasLostLock = hasReason(error, "fenced") && this.#fences.some(({ state }) => state !== "held");
        if (hasLostLock && !this.#isStopping)
            this.#fail(error);
        const isSnooze = error instanceof Snooze;
        if (isSnooze || this.#isStopping) {
            this.#finish(taken, isSnooze ? { ...RELEASE, delay: error.delay } : releaseOf(taken));
            return;
        }
        const { backoffMs, maxBackoffMs, maxAttempts } = this.#settings;
        const longestMs = Math.min(1.5 * backoffMs * 2 ** Math.min(taken.job.attempts - 1, 64), maxBackoffMs);
        this.#finish(taken, {
            outcome: "fail",
            delay: formatMs((longestMs * (2 + Math.random())) / 3),
            reason: describeFailure(error),
            max_attempts: error instanceof GiveUp ? 1 : maxAttempts,
        });
        this.#report(error, taken.job);
    }
    /**
     * The outcome of a named job lets the next run of that name start. So it waits for an aborted handler to return, for up
     * to a visibility timeout.
     */
    #finish(taken, outcome) {
        if (!taken.isWindingDown) {
            this.#settler.finish(taken, outcome);
            return;
        }
        const cancelTimer = atTime(performance.now() + this.#settings.visibilityMs, () => this.#endWindDown(taken));
        this.#windingDown.set(taken, { outcome, cancelTimer });
    }
    /** Sends the outcome that a job has been waiting with, or another one. */
    #endWindDown(taken, outcome) {
        const waiting = this.#windingDown.get(taken);
        if (!waiting)
            return;
        this.#windingDown.delete(taken);
        waiting.cancelTimer();
        this.#settler.finish(taken, outcome ?? waiting.outcome);
        this.#wake();
    }
    #recordLoss(taken, error, isMissing) {
        if (taken.isWindingDown) {
            this.#endWindDown(taken);
        }
        else if (!this.#active.has(taken)) {
            // No handler has seen the job, so it keeps its attempt.
            this.#settler.finish(taken, releaseOf(taken));
        }
        else if (isMissing && taken.hasSentAck) {
            // The handler's own ack may have overtaken the renewal, so only its end tells whether this is an error.
            this.#active.delete(taken);
            taken.isLossInDoubt = true;
            withFences(this.#fences, () => taken.abort(error));
        }
        else {
            this.#abort(taken, error);
        }
        this.#wake();
    }
    /** Fails a job whose handler is still running. */
    #abort(taken, error) {
        this.#active.delete(taken);
        taken.isWindingDown = Boolean(taken.job.name) && this.#settler.isHeld(taken) && !taken.isSettled;
        this.#recordFailure(taken, error);
        withFences(this.#fences, () => taken.abort(error));
        this.#wake();
    }
    /** The result cancels the timers. */
    #beginShutdown() {
        const graceEnd = performance.now() + this.#settings.graceMs;
        const timers = [
            atTime(graceEnd, () => {
                const error = new KvdError("stopped", "the worker was stopped, and its grace period has ended");
                for (const taken of this.#active)
                    this.#abort(taken, error);
                const waitEnd = graceEnd + (this.#windingDown.size > 0 ? STOP_WAIT_MS : 0);
                timers.push(atTime(waitEnd, () => this.#abandonAll()));
                timers.push(atTime(waitEnd + LAST_SETTLE_MS, () => this.#settler.close()));
            }),
        ];
        this.#wake();
        return () => {
            for (const cancel of timers)
                cancel();
        };
    }
    /** Leaves it to the cluster to wait for the aborted handlers that outlive a shutdown. */
    #abandonAll() {
        const outcome = hiddenRelease(this.#settings.visibilityMs);
        for (const taken of this.#windingDown.keys())
            this.#endWindDown(taken, outcome);
    }
    #report(error, message) {
        try {
            withFences(this.#fences, () => this.#settings.onError(error, message));
        }
        catch (thrown) {
            this.#fail(thrown);
        }
    }
    /** Stops the worker as its signal would, and makes `run` throw the first such error. */
    #fail(error) {
        this.#failure ??= { error };
        this.#stop.abort();
    }
}
const INITIAL_KEYS = "its initial keys";
const ALL_CHANGES = "the changes up to until";
/**
 * Makes a generator end at a timeout, an abort or return(). The last would otherwise queue behind a pending next().
 * It calls start immediately, but reports all errors through the generator.
 */
function stoppable(options, start) {
    const { timeout = Infinity, signal } = options ?? {};
    const stop = new AbortController();
    const newScope = () => {
        const caller = new Scope(toMs("timeout", timeout), signal);
        const scope = new Scope(0, stop.signal, caller.leftMs);
        return { scope, ignoreCaller: onAbort(caller.signal, () => stop.abort()) };
    };
    const limits = {
        run(step) {
            const { scope, ignoreCaller } = newScope();
            return step(scope).finally(ignoreCaller);
        },
        owed: new Set(),
    };
    let stream;
    let rejection;
    try {
        stream = start(limits);
    }
    catch (error) {
        rejection = error;
    }
    async function* run() {
        if (!stream)
            throw rejection;
        const { scope, ignoreCaller } = newScope();
        try {
            for await (const item of stream(scope)) {
                if (scope.isOver)
                    break;
                yield item;
            }
        }
        catch (error) {
            if (!scope.isOver)
                throw error;
        }
        finally {
            ignoreCaller();
        }
        if (limits.owed.size === 0)
            return;
        signal?.throwIfAborted();
        const missing = [...limits.owed].join(" and ");
        throw new KvdError("unavailable", `the watch has timed out before delivering ${missing}: extend its timeout`, true);
    }
    const generator = run();
    const finish = generator.return.bind(generator);
    generator.return = (value) => {
        limits.owed.clear();
        stop.abort();
        return finish(value);
    };
    return generator;
}
/** Without a position in its options, a watch starts at the current revision, and later requests wait for that. */
function startWatch(cluster, selection, options, limits) {
    const { owed } = limits;
    if (options.initial)
        owed.add(INITIAL_KEYS);
    if (options.until)
        owed.add(ALL_CHANGES);
    const params = { ...selection, ...options };
    const hasPosition = options.initial || options.revision || options.since;
    if (hasPosition)
        return (scope) => streamRevisions(cluster, params, owed, scope);
    const start = limits.run((scope) => readStart(cluster, selection, scope));
    cluster.delayRequestsUntil(start);
    return async function* (scope) {
        const revision = await start;
        scope.wasSent = true;
        if (revision !== undefined)
            yield* streamRevisions(cluster, { ...params, revision: revision + 1 }, owed, scope);
    };
}
/**
 * Returns the current revision of the watched keys, or undefined if the watch ends first. It holds for all their shards,
 * and every later write exceeds it.
 */
async function readStart(cluster, { key, ...range }, scope) {
    const params = { ...(key === undefined ? range : { start: key, end: `${key}\0` }), limit: 1, keys_only: true };
    scope.outage = cluster.newOutageReporter();
    try {
        return (await cluster.send({ method: "GET", route: "/v1/keys", params, startsWatch: true }, scope))
            .revision;
    }
    catch (error) {
        if (!scope.isOver)
            throw error;
        return undefined;
    }
}
async function* streamRevisions(cluster, params, owed, scope) {
    const outage = cluster.newOutageReporter();
    const onNoneReady = (error) => outage.recordNoneReady(error);
    const attempt = { method: "GET", route: "/v1/watch", params, onNoneReady };
    let node = cluster.current;
    for (let attempts = 1; !scope.isOver; attempts++) {
        let wasServed = false;
        let failure = new NetworkError("the node has ended the watch");
        try {
            // A healthy node reports progress every second, so the attempt's timeout detects one that is unreachable.
            const response = await node.open(attempt, scope);
            scope.wasSent = true;
            // An age would move on.
            attempt.params = { ...attempt.params, until: response.headers["watch-until"]?.toString() ?? params.until };
            // Only the last event of a revision or of the initial keys has an ID, so an incomplete group is sent again.
            const pending = [];
            for await (const { id, event, data } of serverSentEvents(chunks(response))) {
                if (event === "error")
                    break; // a permanent one recurs as a status
                if (event === "end")
                    return owed.clear();
                if (event === "put" || event === "delete")
                    pending.push(parseResponse(data));
                if (!id)
                    continue;
                const group = { revision: Number(id), changes: pending.splice(0), initial: attempt.params.initial === true };
                // Without a quorum, a node keeps reporting the same revision.
                if (attempt.params.revision === group.revision + 1)
                    await node.probe(attempt, scope.signal);
                else
                    outage.recordReady();
                attempt.params = { ...attempt.params, initial: undefined, since: undefined, revision: group.revision + 1 };
                wasServed = true;
                if (group.initial || group.changes.length > 0)
                    yield group;
                owed.delete(INITIAL_KEYS);
            }
        }
        catch (error) {
            if (!isRetryable(error))
                throw error;
            scope.wasSent ||= !(error instanceof NotSentError);
            if (!scope.wasSent && attempts === cluster.endpoints.length)
                throw error;
            failure = error;
        }
        if (!scope.isOver)
            outage.recordFailure(failure, wasServed, scope.wasSent ? cluster.portHint : "");
        node = cluster.failOver(node);
        await scope.backOff(1, failure);
    }
}
async function* changesOf(revisions) {
    for await (const { changes } of revisions)
        yield* changes;
}
async function* serverSentEvents(stream) {
    let partial = "";
    for await (const chunk of stream) {
        const events = (partial + chunk).split("\n\n");
        partial = events.pop() ?? "";
        for (const event of events) {
            yield Object.fromEntries(event.split("\n").map((line) => line.split(/: (.*)/s, 2)));
        }
    }
}
function firstHolder(state) {
    return state.queue.find((ticket) => ticket.held);
}
async function* streamLeaders(cluster, route, scope) {
    scope.outage = cluster.newOutageReporter();
    let holder;
    for (;;) {
        const call = { method: "GET", route, params: { holder }, waits: holder !== undefined, pollMs: MAX_SILENT_WAIT_MS };
        const leader = firstHolder(await cluster.send(call, scope));
        scope.outlastsOutages = true;
        const token = leader?.token ?? 0;
        if (token !== holder)
            yield leader;
        holder = token;
    }
}
// The reads that the client and its transactions share.
/** The limit on the operations of a transaction, and also on its comparisons. */
const MAX_TXN_ITEMS = 10_000;
/** Fails as a node would, but before any request. */
function checkSize(count, items) {
    if (count > MAX_TXN_ITEMS)
        throw new KvdError("invalid", `${count} ${items}, the limit is ${MAX_TXN_ITEMS}`);
}
function readKey(cluster, params, scope) {
    return cluster.send({ method: "GET", route: "/v1/keys", params }, scope).catch(ignoring("not_found"));
}
/** Reads distinct keys from one snapshot. */
async function readKeys(cluster, keys, scope) {
    checkSize(keys.length, "keys");
    const found = new Map();
    let snapshot;
    // A response has room for 8 MiB. The keys that it leaves out may change before the next request.
    for (let unread = keys; unread.length > 0; unread = unread.filter((key) => !found.has(key))) {
        const gets = unread.map((key) => ({ get: { key } }));
        const call = { method: "POST", route: "/v1/txn", body: encodeTxn(gets, {}), isRepeatable: true };
        const { results, revision } = await cluster.send(call, scope);
        for (const [index, key] of unread.entries()) {
            const result = results[index]?.get;
            if (!result)
                continue;
            const kv = result.kv ?? undefined;
            const isInSnapshot = snapshot === undefined || (kv && kv.mod_revision <= snapshot);
            found.set(key, isInSnapshot ? kv : await readKey(cluster, { key, revision: snapshot }, scope));
        }
        snapshot ??= revision;
    }
    return byKey(keys.map((key) => found.get(key)));
}
/** Omits the missing keys. */
function byKey(kvs) {
    return new Map(kvs.flatMap((kv) => (kv ? [[kv.key, kv]] : [])));
}
/** Reads one page if there is a limit, and otherwise all. */
async function readRange(cluster, params, scope) {
    const read = (token) => {
        // A token contains the revision of its snapshot.
        const page = token ? { token, revision: undefined, "as-of": undefined } : {};
        return cluster.send({ method: "GET", route: "/v1/keys", params: { ...params, ...page } }, scope);
    };
    let { kvs, revision, staleness_ms, next_token } = await read(params.token);
    while (next_token && !params.limit) {
        const page = await read(next_token);
        kvs.push(...page.kvs);
        next_token = page.next_token;
    }
    return { kvs, revision, ...(next_token && { next_token }), ...(staleness_ms !== undefined && { staleness_ms }) };
}
/** Reads one page if there is a limit, and otherwise all. `field` has the items. */
async function readPages(read, field, params, pageSize) {
    if (params.limit)
        return read(params);
    const items = [];
    let revision; // of the first page, because the later ones may have newer items
    for (let { token } = params;;) {
        const page = await read({ ...params, limit: pageSize, token });
        revision ??= Reflect.get(page, "revision");
        items.push(...page[field]);
        token = page.next_token;
        if (token)
            continue;
        if (page.more)
            throw new KvdError("truncated", `the node lists only ${items.length} ${field}: upgrade it, or pass a limit`);
        return { ...page, ...(revision === undefined ? {} : { revision }), [field]: items };
    }
}
async function readJob(cluster, queue, name, scope) {
    const call = { method: "GET", route: toRoute("queues", queue, "job"), params: { name: toJobName(name) } };
    return cluster.send(call, scope);
}
function toJobInfo(stored) {
    if (stored.state === "none")
        return undefined;
    if (!("since" in stored))
        throw new KvdError("unsupported", "the node reports only the state of a job: upgrade it");
    return stored;
}
async function readLockState(cluster, name, scope) {
    const call = { method: "GET", route: toRoute("locks", name) };
    let { more, ...state } = await cluster.send(call, scope);
    while (more) {
        const page = await cluster.send({ ...call, params: { after: state.queue.at(-1)?.token } }, scope);
        state.queue.push(...page.queue);
        more = page.more;
    }
    return state;
}
/** Returns the held locks, each with its holders. */
async function readLocks(cluster, scope) {
    const { locks } = await cluster.send({ method: "GET", route: "/v1/locks" }, scope);
    return Promise.all(locks.map(async (listed) => {
        if (!listed.more)
            return listed;
        const state = await readLockState(cluster, listed.lock, scope);
        return { ...state, queue: state.queue.filter(({ held }) => held) };
    }));
}
async function readLeaseState(cluster, lease, scope) {
    const call = { method: "GET", route: toRoute("leases", lease) };
    let page = await cluster.send(call, scope);
    const pages = [page];
    while (page.more) {
        const token = page.next_token;
        if (!token)
            throw new KvdError("truncated", `the node lists only a part of lease ${lease}: upgrade it`);
        page = await cluster.send({ ...call, params: { token } }, scope);
        pages.push(page);
    }
    if (pages.length === 1)
        return page;
    for (const field of ["keys", "locks"]) {
        // A page has the exact bytes only if one of its names is not UTF-8.
        const exact = `${field}_base64`;
        const encode = (name) => Buffer.from(name).toString("base64");
        if (pages.some((part) => part[exact])) {
            page[exact] = pages.flatMap((part) => part[exact] ?? part[field]?.map(encode) ?? []);
        }
        page[field] = pages.flatMap((part) => part[field] ?? []);
    }
    return page;
}
// Reads a range within a transaction.
const MAX_PAGE_KEYS = 10_000;
function ownKeyValue(key, value) {
    const text = isUtf8(value) ? value.toString() : undefined;
    return { key, value: Buffer.from(value), text, value_base64: value.toString("base64"), mod_revision: 0, version: 0 };
}
/**
 * Returns the keys as the transaction sees them, a comparison that covers the range up to the last of them, and the
 * stored keys that it covers.
 */
async function readMerged(cluster, bounds, options, writes, scope) {
    const limit = Number(options.limit) || Infinity;
    const order = (a, b) => (options.reverse ? -1 : 1) * compareKeys(a.key, b.key);
    const own = new Map([...writes].filter(([key]) => isWithin(bounds, key)));
    // Each of the transaction's own writes can hide one stored key.
    const { stored, revision } = await readAtLeast(cluster, { ...bounds, ...options }, limit + own.size, scope);
    const merged = stored.filter(({ key }) => !own.has(key));
    for (const [key, put] of own) {
        if (put)
            merged.push(options.keys_only ? { key, mod_revision: 0, version: 0 } : ownKeyValue(key, put.value));
    }
    const kvs = merged.sort(order).slice(0, limit);
    // A bound in JSON must be UTF-8, so the comparison extends to the next such key, or else to the end of the range.
    const last = kvs[limit - 1];
    const edge = last && [last, ...stored].find((kv) => order(kv, last) >= 0 && isWellFormed(kv.key));
    const cut = edge && (options.reverse ? { start: edge.key } : { end: `${edge.key}\0` });
    const compared = edge ? stored.filter((kv) => order(kv, edge) <= 0) : stored;
    return { kvs, compared, compare: { prefix: "", ...bounds, ...cut, none_newer: revision, count: compared.length } };
}
/** Reads until the range ends, or until it has enough keys and the last one is UTF-8. */
async function readAtLeast(cluster, params, count, scope) {
    const limit = count === Infinity ? undefined : Math.min(count, MAX_PAGE_KEYS);
    let { kvs: stored, revision, next_token } = await readRange(cluster, { ...params, limit }, scope);
    while (next_token && (stored.length < count || !isWellFormed(stored.at(-1)?.key ?? ""))) {
        const page = await readRange(cluster, { ...params, limit, token: next_token }, scope);
        stored.push(...page.kvs);
        next_token = page.next_token;
    }
    return { stored, revision };
}
function isWithin({ prefix = "", start = "", end = "" }, key) {
    const hasPrefix = keyBytes(key).subarray(0, Buffer.byteLength(prefix)).equals(Buffer.from(prefix));
    return hasPrefix && compareKeys(start, key) <= 0 && (end === "" || compareKeys(key, end) < 0);
}
/** A value that is known once the transaction has committed. */
class CommitResult {
    #run;
    #value;
    constructor(run) {
        this.#run = run;
    }
    set(value) {
        this.#value = value;
    }
    get value() {
        if (!this.#run.isCommitted) {
            throw new TypeError("the transaction has not committed: read this value after transact has returned it");
        }
        if (this.#value === undefined) {
            throw new KvdError("answer_lost", "the transaction has committed, but this result is no longer available");
        }
        return this.#value;
    }
    [Symbol.toPrimitive]() {
        return this.value;
    }
    toJSON() {
        return this.value;
    }
}
/**
 * Tells an await of a result from an async function that returns it. Both call its `then`, but only the return settles
 * the function's promise in the same step, so that its reaction runs between two microtasks around that step.
 */
class AwaitTracker {
    /** The result that is being delivered. */
    delivering;
    /** How often a sum has been awaited or returned. */
    sums = 0;
    deliver(result, resolve) {
        queueMicrotask(() => {
            this.delivering = result;
        });
        try {
            resolve();
        }
        finally {
            queueMicrotask(() => {
                this.delivering = undefined;
            });
        }
    }
}
/** The result of an increment. No comparison with an object can throw, so its run fails if it has been awaited. */
class SumResult extends CommitResult {
    #run;
    #awaits;
    #isResolving = false;
    constructor(run, awaits) {
        super(run);
        this.#run = run;
        this.#awaits = awaits;
    }
    get then() {
        if (this.#isResolving || this.#run.hasEnded)
            return undefined;
        return (resolve) => {
            this.#awaits.sums++;
            this.#isResolving = true;
            this.#awaits.deliver(this, () => resolve(this));
            this.#isResolving = false;
        };
    }
}
/** The result of a named push or a put. It reads the job only if it is awaited, so that other pushes do not conflict. */
class PushResult {
    committed;
    #run;
    #awaits;
    #predict;
    constructor(run, awaits, predict) {
        this.committed = new CommitResult(run);
        this.#run = run;
        this.#awaits = awaits;
        this.#predict = predict;
    }
    get value() {
        return this.committed.value;
    }
    then(onResult, onError) {
        const outcome = this.#run.isCommitted ? Promise.resolve().then(() => this.value) : this.#predict();
        return outcome.then((pushed) => {
            let result = pushed;
            this.#awaits.deliver(this, () => {
                if (onResult)
                    result = onResult(pushed);
            });
            return result;
        }, onError);
    }
    [Symbol.toPrimitive]() {
        return this.value;
    }
    toJSON() {
        return this.value;
    }
}
/** The result of a cancel. A promise is always truthy, so its run fails unless it is awaited. */
class CancelResult extends Promise {
    isAwaited = false;
    static get [Symbol.species]() {
        return Promise;
    }
    then(onResult, onError) {
        this.isAwaited = true;
        return super.then(onResult, onError);
    }
}
const INT64_MIN = -(2n ** 63n);
const INT64_MAX = 2n ** 63n - 1n;
function newIncrement(key, add, options, result) {
    const params = toTxParams(options, "min", "max", "ttl", "ensureTtl");
    if (params.ttl && params.ensure_ttl)
        throw new TypeError("ttl and ensureTtl are mutually exclusive");
    const min = options.min === undefined ? undefined : toInteger("min", options.min);
    const max = options.max === undefined ? undefined : toInteger("max", options.max);
    if ((min ?? INT64_MIN) > (max ?? INT64_MAX))
        throw invalid("min", options.min, `at most max, which is ${max}`);
    return { ...params, key, add, min, max, sums: [{ result, added: 0n }] };
}
/** The bounds of the result hold exactly if those of both increments do. */
function mergeIncrements(first, later) {
    if ((later.ttl || later.ensure_ttl) && (later.ttl !== first.ttl || later.ensure_ttl !== first.ensure_ttl)) {
        throw new TypeError(`the increments of ${quoted(first)} have different TTL options: pass one to the first only`);
    }
    let { min, max } = later;
    const given = { min, max };
    if (first.min !== undefined && first.min + later.add > (min ?? INT64_MIN)) {
        min = first.min + later.add;
        given.min = (first.given ?? first).min;
    }
    if (first.max !== undefined && first.max + later.add < (max ?? INT64_MAX)) {
        max = first.max + later.add;
        given.max = (first.given ?? first).max;
    }
    if ((min ?? INT64_MIN) > (max ?? INT64_MAX))
        throw outOfBounds({ ...first, given });
    const sums = [...first.sums.map(({ result, added }) => ({ result, added: added + later.add })), ...later.sums];
    return { ...first, add: toInteger("the total amount", first.add + later.add), min, max, given, sums };
}
/** Does what kvd would, for a key whose value the transaction knows. It returns the new value. */
function applyIncrement(increment, kv) {
    const text = kv ? (kv.text ?? "").trim() : "0";
    if (!/^[+-]?0*\d{1,19}$/.test(text) || !isInt64(BigInt(text))) {
        throw new KvdError("not_a_number", `the value of ${quoted(increment)} is not a 64-bit integer`);
    }
    const sum = BigInt(text) + increment.add;
    if (!isInt64(sum))
        throw new KvdError("not_a_number", `the sum for ${quoted(increment)} overflows a 64-bit integer`);
    if (sum < (increment.min ?? INT64_MIN) || sum > (increment.max ?? INT64_MAX))
        throw outOfBounds(increment);
    setSum(increment, sum);
    return Buffer.from(String(sum));
}
function setSum({ sums }, sum) {
    for (const { result, added } of sums)
        result.set(narrowed(sum - added));
}
function incrementOp({ key, add, min, max, ttl, ensure_ttl }) {
    return { increment: definedFields({ key, add, min, max, ttl, ensure_ttl }) };
}
function quoted({ key }) {
    return JSON.stringify(key);
}
function outOfBounds(increment) {
    const { min, max } = increment.given ?? increment;
    const sides = [
        min !== undefined && `below its minimum of ${min}`,
        max !== undefined && `above its maximum of ${max}`,
    ];
    const message = `counter ${quoted(increment)} would be ${sides.filter(Boolean).join(" or ")}`;
    return new KvdError("out_of_bounds", message, false, undefined, increment.key);
}
// Lets the concurrent reads of a transaction share a request.
/** Reads each item once. The items that are wanted in one turn of the event loop share a request. */
class SharedReads {
    #fetch;
    #reads = new Map();
    #batch;
    constructor(fetch) {
        this.#fetch = fetch;
    }
    /** Adds an item that the caller has read and validates itself. */
    remember(item, found) {
        if (!this.#reads.has(item))
            this.#reads.set(item, Promise.resolve(found));
    }
    read(item) {
        const read = this.#reads.get(item) ?? this.#enqueue(item);
        this.#reads.set(item, read);
        return read;
    }
    async #enqueue(item) {
        this.#batch ??= this.#newBatch();
        const { items, found } = this.#batch;
        const index = items.push(item) - 1;
        return (await found)[index];
    }
    #newBatch() {
        const items = [];
        const found = nextTurn().then(() => {
            this.#batch = undefined;
            return this.#fetch(items);
        });
        return { items, found };
    }
}
function toJob(queue, name) {
    return { queue: toName("the queue", queue), name: toJobName(name) };
}
function toJobs(jobs) {
    const isPair = (job) => Array.isArray(job) && job.length === 2;
    if (!Array.isArray(jobs) || !jobs.every(isPair))
        throw invalid("the list of jobs", jobs, "an array of [queue, name]");
    checkSize(jobs.length, "jobs");
    return jobs.map(([queue, name]) => toJob(queue, name));
}
/** Predicts the states that the buffered operations will find. An index is a position among these operations. */
class TransactionJobs {
    #read;
    #compares;
    #stored;
    /** The fields of the comparisons, by queue and name. */
    #compared = new Map();
    /** By queue and name. */
    #changes = new Map();
    /** By queue and push ID. */
    #acks = new Map();
    constructor(cluster, scope, compares, checkReads) {
        this.#read = ({ queue, name }) => readJob(cluster, queue, name, scope);
        this.#compares = compares;
        this.#stored = new SharedReads(async (ids) => {
            checkReads(ids.length);
            const jobs = ids.map((id) => JSON.parse(id)).map(([queue, name]) => ({ queue, name }));
            const found = await readJobs(cluster, jobs, scope);
            for (const [index, { state }] of found.entries()) {
                const job = { ...jobs[index], state };
                this.#compared.set(idOf(job.queue, job.name), job);
                compares.push({ job });
            }
            return found;
        });
    }
    note({ queue, name }, change) {
        const changes = this.#changes.get(idOf(queue, name)) ?? [];
        changes.push(change);
        this.#changes.set(idOf(queue, name), changes);
    }
    noteAck(index, queue, { push_id }) {
        if (push_id)
            this.#acks.set(idOf(queue, push_id), { index, kind: "ack" });
    }
    async jobBefore(index, job) {
        const stored = await this.#read(job);
        const info = toJobInfo(stored);
        this.#compares.push({ job: { ...job, state: stored.state, ...(info && { mod_revision: info.mod_revision }) } });
        if (this.#changesBefore(index, job, stored).length > 0) {
            throw new TypeError(`the transaction has an operation on the job ${JSON.stringify(job.name)}: call getJob before that`);
        }
        return info;
    }
    #changesBefore(index, { queue, name }, stored) {
        const ack = this.#acks.get(idOf(queue, stored.push_id)) ?? [];
        const changes = (this.#changes.get(idOf(queue, name)) ?? []).concat(ack);
        return changes.filter((change) => change.index < index).sort((a, b) => a.index - b.index);
    }
    async stateBefore(index, { queue, name }) {
        const stored = await this.#stored.read(idOf(queue, name));
        const hadNext = Boolean(stored.has_next);
        let { state } = stored;
        let hasNext = hadNext;
        for (const { kind } of this.#changesBefore(index, { queue, name }, stored)) {
            if (kind === "ack") {
                // Only now does the result depend on the next job.
                if (state === "taken")
                    Object.assign(this.#compared.get(idOf(queue, name)) ?? {}, { has_next: hadNext });
                state = hasNext ? "pending" : "none";
                hasNext = false;
            }
            else if (kind === "cancelRunning" || (kind === "cancel" && state === "pending")) {
                state = "none";
                hasNext = false;
            }
            else if (kind === "put" && state === "taken") {
                hasNext = true;
            }
            else if (kind !== "cancel" && state === "none") {
                state = "pending";
            }
        }
        return state;
    }
}
function idOf(queue, job) {
    return JSON.stringify([queue, job]);
}
async function readJobs(cluster, jobs, scope) {
    const ops = jobs.map((job) => ({ job_state: job }));
    const call = { method: "POST", route: "/v1/txn", body: encodeTxn(ops, {}), isRepeatable: true };
    const { results } = await cluster.send(call, scope);
    return results.map((result) => result.job_state);
}
const READS = ["get", "getMany", "list", "getJob", "jobStates"];
const OPERATIONS = [
    ...READS,
    "put",
    "delete",
    "increment",
    "push",
    "pushJob",
    "replaceJob",
    "putJob",
    "cancelJob",
    "ack",
];
/** One run of a transaction's function. Each read adds a comparison that its result is still current. */
class TransactionRun {
    compares = [];
    acks = [];
    /** Those of the call of `transact`, and of each scope in which a write was buffered. */
    fences = new Set(currentFences());
    hasEnded = false;
    isCommitted = false;
    #cluster;
    #scope;
    #reads = new SharedReads((keys) => this.#fetch(keys));
    /** A delete is undefined. */
    #writes = new Map();
    /** The increments of stored values. If a key is also in #writes, that write came later. */
    #increments = new Map();
    #queueOps = [];
    #namedPushes = new Map();
    #jobPuts = new Map();
    #cancels = [];
    #jobs;
    /** The errors of calls. They fail the run even if the function catches them. */
    #rejections = [];
    #awaits = new AwaitTracker();
    #pendingReads = 0;
    #wasUsedLate = false;
    constructor(cluster, scope) {
        this.#cluster = cluster;
        this.#scope = scope;
        this.#jobs = new TransactionJobs(cluster, scope, this.compares, (added) => this.#checkSize(added));
    }
    /** Calls fn and ends the run. It fails if fn has left work behind, because the writes are then incomplete. */
    async run(fn) {
        let result;
        let returned;
        try {
            result = fn(this.#operations());
            if (result instanceof PushResult) {
                result = result.committed;
            }
            else {
                result = await result;
                returned = this.#awaits.delivering;
            }
            // An await would give pending work the time to go on unnoticed.
            if (hasWork(result))
                await completeWork(result);
        }
        finally {
            this.hasEnded = true;
        }
        // A read that needed no request is no longer pending, but the code that awaits it may be about to continue.
        const hadPendingReads = this.#pendingReads > 0 || this.#cancels.some(({ isAwaited }) => !isAwaited);
        await nextTurn();
        if (hadPendingReads || this.#pendingReads > 0 || this.#wasUsedLate) {
            throw new TypeError("the transaction's function returned before its work was done, so nothing was written: await every read, and do not use forEach with an async callback");
        }
        if (this.#rejections.length > 0)
            throw this.#rejections[0];
        if (this.#awaits.sums > (returned instanceof SumResult ? 1 : 0)) {
            throw new TypeError("the result of tx.increment was awaited, but the sum is known only at the commit, so nothing was written: remove the await, return it inside an object, or read the counter with tx.get");
        }
        // The caller may expect the object with `value`, which a function that is not async would have returned.
        if (returned instanceof PushResult) {
            throw new TypeError('an async function has returned the result of a named push, so nothing was written: use "return await", which gives its value');
        }
        // An overwritten increment is not sent, but its bounds must still hold.
        const overwritten = [...this.#increments.values()].filter(({ key }) => this.#writes.has(key));
        await Promise.all(overwritten.map((increment) => this.#sumOf(increment)));
        return result;
    }
    /** Returns the methods that fn may call. The failure of any of them fails the run. */
    #operations() {
        const guarded = OPERATIONS.map((name) => {
            const isWrite = !READS.some((read) => read === name);
            const operation = (...args) => {
                try {
                    this.#checkSize();
                    if (isWrite)
                        for (const fence of currentFences())
                            this.fences.add(fence);
                    const result = Reflect.apply(this[name], this, args);
                    return result instanceof Promise ? this.#guard(result) : result;
                }
                catch (error) {
                    this.#rejections.push(error);
                    throw error;
                }
            };
            return [name, operation];
        });
        return Object.fromEntries(guarded);
    }
    /** Stops a run that cannot commit before it reads any more. A key in both maps is one operation. */
    #checkSize(addedReads = 0) {
        checkSize(Math.max(this.#writes.size, this.#increments.size) + this.#queueOps.length, "operations");
        checkSize(this.compares.length + addedReads, "reads");
    }
    #guard(read) {
        // The run reports the error, so it is not unhandled. This must not count as an await of a CancelResult.
        Promise.prototype.then.call(read, undefined, (error) => this.#rejections.push(error));
        return read;
    }
    async get(name, ...extra) {
        this.#requireActive();
        rejectExtraOptions("tx.get", extra);
        const key = toKey("the key", name);
        if (this.#writes.has(key)) {
            const put = this.#writes.get(key);
            return put && ownKeyValue(key, put.value);
        }
        const increment = this.#increments.get(key);
        const kv = await this.#stored(key);
        return increment ? ownKeyValue(key, applyIncrement(increment, kv)) : kv;
    }
    async getMany(names, ...extra) {
        this.#requireActive();
        rejectExtraOptions("tx.getMany", extra);
        const keys = toKeys(names);
        checkSize(keys.length, "keys");
        return byKey(await Promise.all(keys.map((key) => this.get(key))));
    }
    async list(range, options = {}) {
        this.#requireActive();
        const params = toTxParams(options, "limit", "reverse", "keysOnly");
        const bounds = rangeParams(range);
        // The bounds become part of a comparison, in which they must be UTF-8.
        for (const [name, bound] of Object.entries(bounds))
            toName(name, bound);
        if (bounds.end && compareKeys(String(bounds.end), String(bounds.start ?? "")) <= 0)
            return [];
        const own = new Map(this.#writes);
        const increments = this.#sentIncrements.filter(({ key }) => isWithin(bounds, key));
        await Promise.all(increments.map(async (sum) => own.set(sum.key, { value: await this.#sumOf(sum) })));
        const { kvs, compare, compared } = await this.#track(readMerged(this.#cluster, bounds, params, own, this.#scope));
        this.compares.push(compare);
        // A later get has a copy, because the caller may modify what it has listed.
        if (!params.keys_only)
            for (const kv of compared)
                this.#reads.remember(kv.key, { ...kv, value: Buffer.from(kv.value) });
        return kvs;
    }
    async getJob(queue, name, ...extra) {
        this.#requireActive();
        rejectExtraOptions("tx.getJob", extra);
        return this.#track(this.#jobs.jobBefore(this.#queueOps.length, toJob(queue, name)));
    }
    async jobStates(jobs, ...extra) {
        this.#requireActive();
        rejectExtraOptions("tx.jobStates", extra);
        return Promise.all(toJobs(jobs).map((job) => this.#stateBefore(this.#queueOps.length, job)));
    }
    put(name, value, given = {}) {
        this.#requireActive();
        const options = copyOptions(given, ["ttl", "keepTtl", "lease"]);
        const key = toKey("the key", name);
        if (Object.values(toTxParams(options, "ttl", "keepTtl", "lease")).filter(Boolean).length > 1) {
            throw new TypeError("ttl, keepTtl and lease are mutually exclusive");
        }
        const increment = this.#writes.has(key) ? undefined : this.#increments.get(key);
        if (options.keepTtl && (increment?.ttl || increment?.ensure_ttl))
            throw ttlConflict(key);
        // Only the last write of a key is sent, so it inherits the TTL that it is meant to keep.
        const expiry = options.keepTtl && this.#writes.has(key) ? this.#writes.get(key) : options;
        this.#writes.set(key, { ...expiry, value: toBuffer(value) });
    }
    delete(key, ...extra) {
        this.#requireActive();
        rejectExtraOptions("tx.delete", extra);
        this.#writes.set(toKey("the key", key), undefined);
    }
    increment(name, ...args) {
        this.#requireActive();
        const [, options = {}] = args;
        const key = toKey("the key", name);
        const sum = new SumResult(this, this.#awaits);
        this.#bufferIncrement(newIncrement(key, amountOf(args), options, sum));
        return sum;
    }
    #bufferIncrement(increment) {
        const { key } = increment;
        if (!this.#writes.has(key)) {
            const earlier = this.#increments.get(key);
            this.#increments.set(key, earlier ? mergeIncrements(earlier, increment) : increment);
            return;
        }
        // The transaction has written the key, so it can put the sum.
        const put = this.#writes.get(key);
        const ttl = increment.ensure_ttl ?? (put ? undefined : increment.ttl);
        if (ttl && put?.keepTtl)
            throw ttlConflict(key);
        const expiry = put?.ttl || put?.keepTtl || put?.lease ? put : { ttl };
        this.#writes.set(key, { ...expiry, value: applyIncrement(increment, put && ownKeyValue(key, put.value)) });
    }
    push(queue, value, options = {}) {
        this.#requireActive();
        const delivery = toTxParams(options, "priority", "delay", "at");
        this.#queueOps.push({ push: { queue: toName("the queue", queue), value: toBuffer(value), ...delivery } });
    }
    pushJob(queue, name, value, options = {}) {
        return this.#pushNamed(queue, name, value, options);
    }
    replaceJob(queue, name, value, options = {}) {
        return this.#pushNamed(queue, name, value, options, { replace: true });
    }
    putJob(queue, name, value, options = {}) {
        this.#requireActive();
        const job = toJob(queue, name);
        const op = { put_job: { ...job, value: toBuffer(value), ...toTxParams(options, "priority", "delay", "at") } };
        const index = this.#queueOps.push(op) - 1;
        this.#jobs.note(job, { index, kind: "put" });
        const found = new PushResult(this, this.#awaits, () => this.#guard(this.#stateBefore(index, job)));
        this.#jobPuts.set(op, found.committed);
        return found;
    }
    cancelJob(queue, name, options = {}) {
        this.#requireActive();
        toTxParams(options, "running");
        const { running } = options;
        const job = toJob(queue, name);
        const index = this.#queueOps.push({ cancel: running ? { ...job, running } : job }) - 1;
        this.#jobs.note(job, { index, kind: running ? "cancelRunning" : "cancel" });
        const willCancel = (state) => (running ? state !== "none" : state === "pending");
        const canceled = new CancelResult((resolve) => resolve(this.#stateBefore(index, job).then(willCancel)));
        this.#cancels.push(canceled);
        return canceled;
    }
    ack(named, message, ...extra) {
        this.#requireActive();
        rejectExtraOptions("tx.ack", extra);
        requireNotLost(message);
        const queue = queueOf(named, message);
        const id = toName("the message's ID", message.id);
        this.#queueOps.push({ ack: { queue: toName("the queue", queue), id } });
        this.#jobs.noteAck(this.#queueOps.length - 1, queue, message);
        this.acks.push({ queue, id, message });
    }
    get ops() {
        const writes = [...this.#writes].map(([key, put]) => {
            if (!put)
                return { delete: { key } };
            return { put: definedFields({ key, value: put.value, ttl: put.ttl, keep_ttl: put.keepTtl, lease: put.lease }) };
        });
        return [...writes, ...this.#sentIncrements.map(incrementOp), ...this.#queueOps];
    }
    /** The results are in the order of `ops`. After a retry, some may be unavailable. */
    recordCommit(results = []) {
        this.isCommitted = true;
        for (const { message } of this.acks)
            settledMessages.add(message);
        let next = this.#writes.size;
        for (const increment of this.#sentIncrements) {
            const result = results[next++]?.increment;
            if (result)
                setSum(increment, BigInt(result.number));
        }
        for (const op of this.#queueOps) {
            const { push, put_job } = results[next++] ?? {};
            if (push)
                this.#namedPushes.get(op)?.set(Boolean(push.pushed));
            if (put_job)
                this.#jobPuts.get(op)?.set(put_job.found);
        }
    }
    /** A node knows only the shifted bounds of merged increments, which would mean nothing to the caller. */
    restateBounds(error) {
        const increment = error instanceof KvdError ? this.#increments.get(error.key ?? "") : undefined;
        return increment?.given ? outOfBounds(increment) : error;
    }
    get #sentIncrements() {
        return [...this.#increments.values()].filter(({ key }) => !this.#writes.has(key));
    }
    #pushNamed(queue, name, value, options, mode) {
        this.#requireActive();
        const job = toJob(queue, name);
        const op = { push: { ...job, ...mode, value: toBuffer(value), ...toTxParams(options, "priority", "delay", "at") } };
        const index = this.#queueOps.push(op) - 1;
        this.#jobs.note(job, { index, kind: "push" });
        const willPush = (state) => (mode?.replace ? state !== "taken" : state === "none");
        const pushed = new PushResult(this, this.#awaits, () => this.#guard(this.#stateBefore(index, job).then(willPush)));
        this.#namedPushes.set(op, pushed.committed);
        return pushed;
    }
    /** Returns the state in which the operation at an index of #queueOps will find a job. */
    async #stateBefore(index, job) {
        this.#requireActive();
        return this.#track(this.#jobs.stateBefore(index, job));
    }
    #requireActive() {
        if (!this.hasEnded)
            return;
        this.#wasUsedLate = true;
        throw new TypeError("the transaction has ended: await all of its work within its function");
    }
    async #track(read) {
        this.#pendingReads++;
        try {
            return await read;
        }
        finally {
            this.#pendingReads--;
        }
    }
    #stored(key) {
        return this.#track(this.#reads.read(key));
    }
    async #sumOf(increment) {
        return applyIncrement(increment, await this.#stored(increment.key));
    }
    async #fetch(keys) {
        this.#checkSize(keys.length);
        const found = keys.length === 1
            ? [await readKey(this.#cluster, { key: keys[0] }, this.#scope)]
            : await readKeys(this.#cluster, keys, this.#scope).then((kvs) => keys.map((key) => kvs.get(key)));
        for (const [index, key] of keys.entries())
            this.compares.push({ key, mod_revision: found[index]?.mod_revision ?? 0 });
        return found;
    }
}
function ttlConflict(key) {
    return new TypeError(`${JSON.stringify(key)} has both a put with keepTtl and an increment with a TTL: give the put a ttl instead`);
}
// Explains why a transaction has run out of time: a key on which it kept conflicting, or a slow function.
const CONFLICT_SEARCH_MS = 2000; // after the deadline
const MAX_KEY_IN_ERROR = 64; // characters
/** What the runs of one transaction have spent its time on. */
class RunHistory {
    #cluster;
    #scope;
    #timeoutMs;
    #conflicts = 0;
    #started = 0;
    #returned = 0;
    #failure;
    #compares = [];
    constructor(cluster, scope) {
        this.#cluster = cluster;
        this.#scope = scope;
        this.#timeoutMs = scope.leftMs;
    }
    noteRun(started, returned, outcome) {
        this.#started = started;
        this.#returned = returned;
        this.#failure = outcome.status === "rejected" ? outcome.reason : undefined;
    }
    noteConflict(compares) {
        this.#conflicts++;
        this.#compares = compares;
    }
    /** If the function has had most of the time and still missed the deadline, earlier conflicts are not to blame. */
    get wasTooSlow() {
        const { deadline } = this.#scope;
        return this.#returned >= deadline && (this.#conflicts === 0 || deadline - this.#started > this.#timeoutMs / 2);
    }
    /** The reason is "conflict" after any conflict. */
    async timeoutError() {
        const { key, job } = await this.#findConflict();
        const attempts = this.#conflicts === 1 ? "1 attempt" : `${this.#conflicts} attempts`;
        const where = (key ? ` on key ${quoteKey(key)}` : "") + (job ? ` of job ${JSON.stringify(job)}` : "");
        const conflicts = `${attempts} conflicted with other writers${where}`;
        const times = `its function ran for ${this.#lastRun}, and the timeout is ${secondsText(this.#timeoutMs)}`;
        const cause = this.wasTooSlow
            ? `the transaction was too slow: ${times}${this.#conflicts > 0 ? ` (after ${conflicts})` : ""}`
            : `${conflicts}, and the function last ran for ${this.#lastRun}`;
        const failure = this.#failure instanceof Error ? ` (the function failed: ${this.#failure.message})` : "";
        const message = `${cause}; nothing was written${failure}`;
        if (this.#conflicts === 0)
            return new KvdError("unavailable", message, true);
        return new KvdError("conflict", message, false, undefined, key);
    }
    get #lastRun() {
        return secondsText(this.#returned - this.#started);
    }
    /** A failed commit does not say which comparison has failed, because most conflicts end in a retry. */
    async #findConflict() {
        const compares = this.#compares;
        const [first] = compares;
        if (!first)
            return {};
        if (compares.length === 1 && "key" in first)
            return { key: first.key };
        const call = { method: "POST", route: "/v1/conflicts", body: encodeTxn([], { compares }), isRepeatable: true };
        const scope = new Scope(CONFLICT_SEARCH_MS, this.#scope.signal);
        // The nodes of 1.5 lack the route, and the conflict matters more than its key.
        return this.#cluster.send(call, scope).catch(() => ({}));
    }
}
function secondsText(ms) {
    return `${(ms / 1000).toFixed(1)} s`;
}
function quoteKey(key) {
    const chars = [...key];
    const show = (char) => isWellFormed(char) ? JSON.stringify(char).slice(1, -1) : `\\x${keyBytes(char).toString("hex")}`;
    return `"${chars.slice(0, MAX_KEY_IN_ERROR).map(show).join("")}${chars.length > MAX_KEY_IN_ERROR ? "..." : ""}"`;
}
// Optimistic transactions. After a conflict, a latch gives the next run its turn on the keys.
async function runTransaction(cluster, fn, options) {
    checkCallback("the first argument of transact", fn);
    toParams(options, "fences");
    const fences = toFences(options.fences);
    const scope = cluster.scope(options);
    scope.signal?.throwIfAborted();
    const history = new RunHistory(cluster, scope);
    let latch;
    for (let conflicts = 0;; conflicts++) {
        const started = performance.now();
        const tx = new TransactionRun(cluster, scope);
        const result = tx.run(fn);
        const [outcome] = await Promise.allSettled([result]);
        const { status } = outcome;
        const returned = performance.now();
        history.noteRun(started, returned, outcome);
        // An exception may stem from reads that never held together, so it counts only if they are still current.
        const ops = status === "fulfilled" ? tx.ops : [];
        const acks = status === "fulfilled" ? tx.acks : [];
        for (const { message } of acks)
            beginAck(message);
        if (ops.length + tx.compares.length + fences.length === 0 && !scope.isOver) {
            // If this fails, the latch expires.
            if (latch)
                await cluster.current.send({ method: "DELETE", route: toRoute("latches", latch) }, scope).catch(() => { });
            return result;
        }
        const body = encodeTxn(ops, { compares: tx.compares, fences });
        const isRepeatable = ops.length === 0;
        const mayShare = !isRepeatable && !latch;
        const commit = { method: "POST", route: "/v1/txn", params: { latch }, body, isRepeatable, mayShare };
        const response = withFences([...tx.fences], () => cluster.send(commit, scope));
        const { succeeded, results } = await response.catch(async (error) => {
            if (hasReason(error, "conflict"))
                return { succeeded: false, results: [] };
            const hasTimedOut = scope.isOver && hasReason(error, "unavailable");
            if (hasTimedOut && (conflicts > 0 || history.wasTooSlow))
                throw await history.timeoutError();
            throw tx.restateBounds(error);
        });
        if (succeeded) {
            if (status === "fulfilled")
                tx.recordCommit(results);
            return result;
        }
        history.noteConflict(tx.compares);
        // Without a latch, the commit has mostly waited for its turn, and a lost client must not hold a long latch.
        const tookMs = (latch ? performance.now() : returned) - started;
        // A lost message fails the commit like a conflict, but no retry can help.
        // Renewing a batch is a large write, so it first retries with a latch, which rules out a conflict.
        if (conflicts > 0 || acks.length === 1)
            await requireTaken(cluster, acks, scope);
        // A latch omits increments. If one did not suffice, the commit may have given it up to queue for a counter.
        const latched = latch ? encodeTxn(ops.map(withoutIncrement), { compares: tx.compares, fences }) : body;
        latch = await acquireLatch(cluster, latched, tookMs, scope);
        if (!latch)
            await scope.backOff(conflicts);
        scope.signal?.throwIfAborted();
        if (scope.isOver)
            throw await history.timeoutError();
    }
}
/** Renews the messages of each queue together. */
async function requireTaken(cluster, acks, scope) {
    const renew = async (queue) => {
        const jobs = acks.filter((ack) => ack.queue === queue).map(({ id }) => ({ id, outcome: "renew" }));
        while (jobs.length > 0) {
            const body = Buffer.from(JSON.stringify({ jobs: jobs.splice(0, MAX_BATCH) }));
            const call = { ...batchCall(queue, "settle"), body, isRepeatable: true, isRenewal: true };
            const [id] = (await cluster.send(call, scope)).missing ?? [];
            if (id)
                throw new KvdError("not_taken", `message ${id} of queue ${JSON.stringify(queue)} is not in flight`);
        }
    };
    await Promise.all([...new Set(acks.map(({ queue }) => queue))].map(renew));
}
/** Replaces an increment with another write of its key. */
function withoutIncrement(op) {
    return "increment" in op && "key" in op.increment ? { delete: { key: op.increment.key } } : op;
}
/** Waits for a turn on the keys of a failed transaction. The comparisons keep a commit correct without one. */
async function acquireLatch(cluster, body, tookMs, scope) {
    const node = cluster.current;
    let since;
    while (!scope.isOver) {
        // The request keeps its place for as long as a proxy lets it stay silent, unless the node hangs.
        const patienceMs = Math.min(scope.leftMs, MAX_SILENT_WAIT_MS);
        const params = { expected: formatMs(tookMs), timeout: formatMs(patienceMs), since };
        const attempt = { method: "POST", route: "/v1/latches", params, body, patienceMs };
        try {
            return (await node.send(attempt, scope)).latch;
        }
        catch (error) {
            if (isRetryable(error))
                cluster.failOver(node);
            since = error instanceof KvdError && error.reason === "dismissed" ? error.revision : undefined;
            if (since === undefined)
                break;
        }
    }
    return undefined;
}
// The calls on many messages, which take as many requests as they need.
/** The limit on the IDs in one request. */
const MAX_IDS = 10_000;
/** The messages that one request of a purge deletes. It has to end before its idempotency key expires. */
const PURGE_LIMIT = 50_000;
function toMessageId(message) {
    return toName("an ID", typeof message === "object" && message !== null && "id" in message ? message.id : message);
}
async function cancelMany(cluster, queue, ids, options) {
    const params = toParams(options, "running", "upToRevision");
    const call = { method: "POST", route: toRoute("queues", queue, "cancel"), params };
    const parts = await sendEach(cluster, call, splitIds(ids), options);
    const changed = parts.flatMap((part) => part.changed ?? []);
    return {
        canceled: parts.reduce((sum, part) => sum + part.canceled, 0),
        in_flight: parts.flatMap((part) => part.in_flight),
        ...(changed.length > 0 && { changed }),
    };
}
async function endDeadLetters(cluster, queue, action, ids, options) {
    const params = toParams(options, "upToRevision");
    const call = { method: "POST", route: toRoute("queues", queue, "dead", action), params };
    const parts = await sendEach(cluster, call, isAll(ids) ? [ids] : splitIds(ids), options);
    return {
        count: parts.reduce((sum, part) => sum + part.count, 0),
        name_in_use: parts.flatMap((part) => part.name_in_use),
    };
}
/** The requests share a timeout that the application has set. Otherwise each has the default. */
async function purge(cluster, queue, options) {
    const call = { method: "POST", route: toRoute("queues", queue, "purge"), params: toParams(options), isBulk: true };
    const limited = { ...call, headers: { "Purge-Limit": String(PURGE_LIMIT) } };
    const shared = options.timeout !== undefined || cluster.hasTimeout ? cluster.scope(options) : undefined;
    const send = (request) => cluster.send(request, shared ?? cluster.scope(options));
    let { purged } = await send(limited);
    if (purged < PURGE_LIMIT)
        return purged;
    // The depth bounds the number of requests, so that producers cannot prolong the purge.
    const { waiting, delayed, taken, dead } = await send({ method: "GET", route: toRoute("queues", queue) });
    for (let left = waiting + delayed + taken + dead; left >= PURGE_LIMIT; left -= PURGE_LIMIT) {
        purged += (await send(limited)).purged;
    }
    return purged + (await send(call)).purged;
}
function splitIds(messages) {
    if (!Array.isArray(messages))
        throw invalid("the list of IDs", messages, "an array of messages or IDs");
    const ids = Array.from(messages, toMessageId);
    const selections = [];
    while (ids.length > 0)
        selections.push({ ids: ids.splice(0, MAX_IDS) });
    return selections;
}
/** The requests share one timeout. */
async function sendEach(cluster, call, selections, options) {
    const { upToRevision } = options;
    const limit = upToRevision === undefined ? {} : { up_to_revision: toCount("upToRevision", upToRevision) };
    const scope = cluster.scope(options);
    const parts = [];
    for (const selection of selections) {
        const body = Buffer.from(JSON.stringify({ ...selection, ...limit }));
        parts.push(await cluster.send({ ...call, body, isBulk: true }, scope));
    }
    return parts;
}
const MAX_VERSIONS_PER_PAGE = 10_000;
const MAX_QUEUES_PER_PAGE = 1000;
/** The HTTP API omits these fields if they are 0 or false. */
function completeDepth(depth) {
    return { ...depth, delayed: depth.delayed ?? 0, paused: depth.paused ?? false };
}
/**
 * A client of one cluster. It connects on demand, and its idle connections do not keep the process alive. Its lists are
 * complete unless they have a limit.
 */
export class Client {
    #cluster;
    /** A string as the second argument is the token. */
    constructor(endpoints, options, ...extra) {
        rejectExtraOptions("Client", extra);
        this.#cluster = new Cluster(endpoints, toOptions(options, "token"));
    }
    /** Returns undefined if the key does not exist. */
    async get(key, options = {}) {
        const params = { key: toKey("the key", key), ...toParams(options, "revision", "asOf", "stale") };
        return readKey(this.#cluster, params, this.#cluster.scope(options));
    }
    /** Reads up to 10,000 keys from one snapshot. The result is in their order, and omits the missing ones. */
    async getMany(keys, options = {}) {
        toParams(options);
        return readKeys(this.#cluster, toKeys(keys), this.#cluster.scope(options));
    }
    /** Returns all keys of a range in order, from one snapshot. With a limit, it returns one page. */
    async list(range, options = {}) {
        const params = toParams(options, "revision", "asOf", "stale", "limit", "token", "reverse", "keysOnly");
        return readRange(this.#cluster, { ...rangeParams(range), ...params }, this.#cluster.scope(options));
    }
    async count(range, options = {}) {
        const params = { ...rangeParams(range), ...toParams(options, "revision", "asOf", "stale"), count_only: true };
        const call = { method: "GET", route: "/v1/keys", params };
        return (await this.#cluster.scan(call, this.#cluster.scope(options))).count;
    }
    /** Returns the keys and directories directly under a prefix, or the keys that contain some text. */
    async names(prefix, options = {}) {
        const params = { ...rangeParams(prefix), ...toParams(options, "limit", "token", "contains") };
        if (options.contains === undefined)
            params.folders = true;
        const scope = this.#cluster.scope(options);
        const read = (params) => this.#cluster.scan({ method: "GET", route: "/v1/keys", params }, scope);
        return readPages(read, "entries", params);
    }
    /** Returns the versions of a key, newest first. */
    async history(key, options = {}) {
        return this.#pages(["history", key], "versions", options, MAX_VERSIONS_PER_PAGE);
    }
    /** A duration as the third argument is the TTL. */
    async put(key, value, ttlOrOptions, ...extra) {
        rejectExtraOptions("put", extra);
        const options = toOptions(ttlOrOptions, "ttl");
        const params = toParams(options, "ttl", "keepTtl", "lease", "fences", "prev", "ifRevision", "ifExists");
        return this.#write("PUT", key, params, options, toBuffer(value));
    }
    /** Writes a key only if it has this revision, where 0 means absent. Returns the new revision, or else undefined. */
    async compareAndSwap(key, value, revision, ttlOrOptions, ...extra) {
        rejectExtraOptions("compareAndSwap", extra);
        const given = toOptions(ttlOrOptions, "ttl");
        const options = copyCallOptions(given, "ttl", "keepTtl", "lease", "fences", "prev");
        const ifRevision = toCount("the revision", revision);
        return this.put(key, value, { ...options, ifRevision }).catch(ignoring("condition_failed"));
    }
    /** Restarts a key's TTL, or removes it if ttl is null. Returns undefined if the key does not exist. */
    async setTtl(key, ttl, options = {}) {
        const params = { ttl: ttl === null ? "none" : toDuration("ttl", ttl), ...toParams(options, "prev", "ifRevision") };
        return this.#write("PATCH", key, params, options).catch(ignoring("not_found"));
    }
    async delete(key, options = {}) {
        return this.#write("DELETE", key, toParams(options, "fences", "prev", "ifRevision", "ifExists"), options);
    }
    /** An empty prefix or bound is rejected: deleting every key takes `{ all: true }`. */
    async deleteRange(range, options = {}) {
        const params = isAll(range) ? { all: true } : rangeParams(range);
        checkDeletedRange(params);
        if (Object.keys(params).length === 0)
            throw invalid("the range", range, "a prefix, bounds or { all: true }");
        return this.#sendBulk({ method: "DELETE", route: "/v1/keys", params }, options);
    }
    /** Adds to a counter, which starts at 0. The default amount is 1. */
    async increment(key, ...args) {
        const [, options = {}] = args;
        const params = toParams(options, "min", "max", "ttl", "ensureTtl", "fences");
        return this.#write("POST", key, { add: amountOf(args), ...params }, options);
    }
    /** Executes `then` atomically if all `compares` hold, and else `otherwise`. */
    async txn(then, options = {}) {
        toParams(options, "compares", "otherwise", "fences");
        const call = { method: "POST", route: "/v1/txn", body: encodeTxn(then, options) };
        return guardMissingResults(await this.#send(call, options));
    }
    transact(fn, options = {}) {
        return runTransaction(this.#cluster, fn, options);
    }
    /**
     * Yields every change once, in order. Once connected, it retries until a permanent error. It ends without an error
     * at its timeout, or when its signal aborts, but fails if it then still owes the `initial` keys or has not reached
     * `until`. A number as the second argument is the option `after`. With neither `after` nor `initial`, it starts at
     * this call, and later requests of this client wait for that.
     */
    watch(range, afterOrOptions, ...extra) {
        return this.#watch("watch", range, toOptions(afterOrOptions, "after"), extra, changesOf);
    }
    /**
     * Like `watch`, but yields all changes of a revision together, so that no transaction is seen in part. With the
     * option `initial`, the first result has all existing keys, even if there are none.
     */
    watchRevisions(range, afterOrOptions, ...extra) {
        const options = toOptions(afterOrOptions, "after");
        return this.#watch("watchRevisions", range, options, extra, (revisions) => revisions);
    }
    /** To hold a lock, a lease must be granted with that lock's name. */
    async grantLease(ttl, options = {}) {
        const params = { ttl: toDuration("ttl", ttl), ...toParams(options, "lock") };
        return this.#send({ method: "POST", route: "/v1/leases", params }, options);
    }
    async renewLease(lease, options = {}) {
        toParams(options);
        return this.#send({ method: "POST", route: toRoute("leases", lease), isRepeatable: true, isRenewal: true }, options);
    }
    /** Deletes the lease's keys, and releases its locks. */
    async revokeLease(lease, options = {}) {
        await this.#call("DELETE", ["leases", lease], options);
    }
    async leaseState(lease, options = {}) {
        toParams(options);
        return readLeaseState(this.#cluster, lease, this.#cluster.scope(options));
    }
    async lock(name, ttl, wait, ...extra) {
        rejectExtraOptions("lock", [wait, ...extra]);
        if (typeof ttl === "object" && wait !== undefined)
            throw invalid("the wait", wait, "one of the options");
        return acquireLock(this.#cluster, name, typeof ttl === "object" ? ttl : { ttl, wait });
    }
    /** Fails with "not_held" or "lease_not_found" if the lock has expired or been released, also by force. */
    async renew(lock, options = {}) {
        toParams(options);
        await renewLock(this.#cluster, lock, this.#cluster.scope(options));
    }
    async unlock(lock, options = {}) {
        toParams(options);
        await releaseLock(this.#cluster, lock, this.#cluster.scope(options));
    }
    /** Runs work in the scope of a lock of this cluster, as `hold` does, but neither renews nor releases the lock. */
    async fenced(lock, work, ...extra) {
        rejectExtraOptions("fenced", extra);
        return runFenced(this.#cluster, lock, work);
    }
    hold(name, ...args) {
        if (args.length === 3)
            return holdLock(this.#cluster, name, { ttl: args[0], wait: args[1] }, args[2]);
        return holdLock(this.#cluster, name, ...args);
    }
    async lockState(name, options = {}) {
        toParams(options);
        return readLockState(this.#cluster, name, this.#cluster.scope(options));
    }
    /** Returns all held locks. */
    async locks(options = {}) {
        toParams(options);
        return readLocks(this.#cluster, this.#cluster.scope(options));
    }
    /** Returns the first holder of a lock, or undefined if it has none. */
    async leader(name, options = {}) {
        return firstHolder(await this.#call("GET", ["locks", name], options));
    }
    /** Yields the result of `leader`, now and when it changes. It can skip a brief term, and ends like `watch`. */
    observe(name, options = {}) {
        return stoppable(options, () => {
            toParams(options);
            const route = toRoute("locks", name);
            return (scope) => streamLeaders(this.#cluster, route, scope);
        });
    }
    /** Returns the message's `push_id`, which `cancelMessage` takes. */
    async push(queue, value, options = {}) {
        return (await this.#push(queue, value, options)).push_id;
    }
    /** The same as `push`. */
    async enqueue(queue, value, options = {}) {
        return this.push(queue, value, options);
    }
    /** Pushes a named message. Returns false and does nothing if one of that name is waiting, delayed or taken. */
    async pushJob(queue, name, value, options = {}) {
        return (await this.#push(queue, value, options, { name: toJobName(name) })).pushed > 0;
    }
    /** Cancels any job of that name, and pushes this one. Returns false and does nothing if a worker has the job. */
    async replaceJob(queue, name, value, options = {}) {
        return (await this.#push(queue, value, options, { name: toJobName(name), replace: true })).pushed > 0;
    }
    /**
     * Makes a named job run with this value: it replaces a pending job, and runs after a taken one. Returns the state
     * that it has found.
     */
    async putJob(queue, name, value, options = {}) {
        const params = { ...toParams(options, "priority", "delay", "at"), job: toJobName(name) };
        const call = { method: "PUT", route: toRoute("queues", queue, "job"), params, body: toBuffer(value) };
        return (await this.#send(call, options)).found;
    }
    /** Deletes a named job. Returns false if there is none, or without the option `running`, if a worker has it. */
    async cancelJob(queue, name, options = {}) {
        const params = { ...toParams(options, "running"), name: toJobName(name) };
        const call = { method: "POST", route: toRoute("queues", queue, "cancel"), params };
        return (await this.#send(call, options)).canceled;
    }
    /** Returns undefined if the name is free, as is that of a dead letter. */
    async getJob(queue, name, options = {}) {
        toParams(options);
        return toJobInfo(await readJob(this.#cluster, queue, name, this.#cluster.scope(options)));
    }
    async jobState(queue, name, options = {}) {
        toParams(options);
        return (await readJob(this.#cluster, queue, name, this.#cluster.scope(options))).state;
    }
    /**
     * Runs a handler for up to `concurrency` messages at a time, and renews them meanwhile. If it returns, its message is
     * acknowledged. If it throws or returns an error, the message is retried. The worker runs until its signal aborts,
     * or until a permanent error.
     */
    async work(queue, handler, options = {}) {
        await new QueueWorker(this.#cluster, queue, handler, options).run();
    }
    /** Returns undefined after the wait. A message is delivered again after its visibility timeout, by default 30 s. */
    async pop(queue, waitOrOptions, ...extra) {
        rejectExtraOptions("pop", extra);
        return popMessage(this.#cluster, queue, toOptions(waitOrOptions, "wait"));
    }
    async ack(queue, message, options = {}) {
        beginAck(message);
        await this.#send(messageCall(queue, message, "ack", toParams(options)), options);
        settledMessages.add(message);
    }
    /** Returns a message to its queue, which delivers it again after the delay. */
    async nack(queue, message, delayOrOptions, ...extra) {
        rejectExtraOptions("nack", extra);
        const options = toOptions(delayOrOptions, "delay");
        const call = messageCall(queue, message, "nack", toParams(options, "delay", "maxAttempts", "reason"));
        await this.#giveBack(message, { ...call, body: toReason(options.reason) }, options);
    }
    /** Returns a message to its place in the queue, without using up an attempt. */
    async release(queue, message, options = {}) {
        await this.#giveBack(message, messageCall(queue, message, "release", toParams(options)), options);
    }
    /** Restarts the visibility timeout, by default with its current length, or with 30 s if that is longer. */
    async renewMessage(queue, message, options = {}) {
        await this.#send(messageCall(queue, message, "renew", toParams(options, "visibility")), options);
    }
    /** Deletes a message. Fails with "not_found" if it is gone, and without `running`, with "in_flight" if it is taken. */
    async cancelMessage(queue, pushId, options = {}) {
        await this.#sendBulk({ method: "POST", route: toRoute("queues", queue, pushId, "cancel") }, options, "running");
    }
    /** Deletes messages, and skips those that are gone. */
    async cancelMessages(queue, ids, options = {}) {
        return cancelMany(this.#cluster, queue, ids, options);
    }
    /** No worker gets a message until `resume`. Running jobs finish, and pushes continue. */
    async pause(queue, options = {}) {
        await this.#call("POST", ["queues", queue, "pause"], options);
    }
    async resume(queue, options = {}) {
        await this.#call("POST", ["queues", queue, "resume"], options);
    }
    /** Deletes all messages of a queue, and returns their number. */
    async purge(queue, options = {}) {
        return purge(this.#cluster, queue, options);
    }
    async depth(queue, options = {}) {
        return completeDepth(await this.#call("GET", ["queues", queue], options));
    }
    /** Returns the queues that have messages or are paused. `prefix` selects them by name. */
    async queues(options = {}) {
        const page = await this.#pages(["queues"], "queues", options, MAX_QUEUES_PER_PAGE, "prefix");
        return { ...page, queues: page.queues.map(completeDepth) };
    }
    /** Returns messages, without taking them. */
    async messages(queue, state, options = {}) {
        const states = ["waiting", "delayed", "taken", "dead"];
        if (!states.includes(state))
            throw invalid("the state", state, `one of ${states.join(", ")}`);
        return this.#pages(["queues", queue, state], "messages", options);
    }
    /** Requeues a dead letter, and resets its attempts. It takes a message from `messages`, or its `id`. */
    async retryDead(queue, message, options = {}) {
        await this.#call("POST", ["queues", queue, "dead", toMessageId(message), "retry"], options);
    }
    async dropDead(queue, message, options = {}) {
        await this.#call("DELETE", ["queues", queue, "dead", toMessageId(message)], options);
    }
    /** Like `retryDead`, for many dead letters or all. It skips those that are gone. */
    async retryDeadLetters(queue, ids, options = {}) {
        return endDeadLetters(this.#cluster, queue, "retry", ids, options);
    }
    async dropDeadLetters(queue, ids, options = {}) {
        return endDeadLetters(this.#cluster, queue, "drop", ids, options);
    }
    /** Sends any request of the HTTP API, with the same retries as the other methods. The route is relative to /v1/. */
    async request(method, route, params = {}, body, options = {}) {
        toParams(options);
        const [path = "", query] = toName("the route", route).split(/\?(.*)/s);
        if (route.includes("#"))
            throw invalid("the route", route, 'percent-encoded, with "%23" for "#"');
        const all = toQuery(route, query, params);
        const call = {
            method: toName("the method", method).toUpperCase(),
            route: `/v1/${path.replace(/[^!-~]+/g, encodeURIComponent)}`,
            params: all,
            body: body === undefined || body === null ? undefined : toBuffer(body),
            waits: all.wait !== undefined,
        };
        const scope = this.#cluster.scope(options, all.wait);
        if (scope.waitLeftMs > MAX_REQUEST_MS)
            throw invalid("wait", all.wait, "less than 5 minutes; or use lock or pop");
        const isScan = call.method === "GET" && ["count_only", "contains", "folders"].some((name) => name in all);
        return isScan ? this.#cluster.scan(call, scope) : this.#cluster.send(call, scope);
    }
    #watch(method, range, options, extra, convert) {
        return stoppable(options, (limits) => {
            rejectExtraOptions(method, extra);
            const selection = rangeParams(range, ["key", "start", "end"]);
            const params = toParams(options, "after", "since", "until", "initial", "prev");
            const stream = startWatch(this.#cluster, selection, params, limits);
            return (scope) => convert(stream(scope));
        });
    }
    #send(call, options) {
        return this.#cluster.send(call, this.#cluster.scope(options));
    }
    /** Sends a request without parameters. */
    #call(method, path, options) {
        toParams(options);
        return this.#send({ method, route: toRoute(...path) }, options);
    }
    #write(method, key, params, options, body) {
        const call = { method, route: "/v1/keys", params: { key: toKey("the key", key), ...params }, body };
        return this.#send({ ...call, headers: conditionHeaders(options) }, options);
    }
    #push(queue, value, options, job) {
        const params = { ...toParams(options, "priority", "delay", "at"), ...job };
        return this.#send({ method: "POST", route: toRoute("queues", queue), params, body: toBuffer(value) }, options);
    }
    /** A worker must not acknowledge the job, even if the request fails or the handler does not await it. */
    #giveBack(message, call, options) {
        settledMessages.add(message);
        return this.#send(call, options);
    }
    #sendBulk(call, options, ...allowed) {
        const params = { ...call.params, ...toParams(options, ...allowed) };
        return this.#send({ ...call, params, isBulk: true }, options);
    }
    #pages(path, field, options, pageSize, ...allowed) {
        const first = toParams(options, "limit", "token", ...allowed);
        const route = toRoute(...path);
        const scope = this.#cluster.scope(options);
        return readPages((params) => this.#cluster.send({ method: "GET", route, params }, scope), field, first, pageSize);
    }
}
