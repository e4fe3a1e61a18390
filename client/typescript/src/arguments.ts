// Arguments are checked here before anything is sent, because JavaScript callers have no type checker.

import { inspect, types } from "node:util";
import { isWellFormed, keyBytes, keyText, percentEncode } from "./keys.js";
import type { ClientOptions, Conditions, Duration, Fence, KeyRange, Op, Params, TxnOptions } from "./types.js";

const UNIT_MS: Record<string, number> = { ns: 1e-6, us: 1e-3, µs: 1e-3, ms: 1, s: 1e3, m: 6e4, h: 36e5, d: 864e5 };
const DURATION_PART = /(\d+(?:\.\d*)?|\.\d+)(ns|us|µs|ms|s|m|h|d)/gy;
export const MAX_REASON_BYTES = 1024;

/**
 * The options that restrict what a call writes, or choose the data that it reads. One that is undefined usually comes
 * from `?.` or a misspelled property, and the call would succeed without its restriction.
 */
const GUARDS = new Set([
  ..."ifRevision ifExists compares fences lease lock min max prefix contains".split(" "),
  ..."revision upToRevision asOf after since until".split(" "),
]);
/** Their counterparts in a query. */
const GUARD_PARAMS = new Set(
  "fence lease lock min max name key prefix start end contains revision as-of since until".split(" "),
);
/** The only fields of an operation in which undefined means the default. */
const OPTIONAL_FIELDS = new Set(
  "ttl keep_ttl ensure_ttl prev limit reverse keys_only count_only priority delay at replace running".split(" "),
);

function missingGuard(name: string): TypeError {
  return new TypeError(`${name} is undefined: pass a value, or omit it if the call must not depend on it`);
}

export function invalid(name: string, value: unknown, expected: string): TypeError {
  return new TypeError(`${name} is ${inspect(value, { depth: 0, maxStringLength: 40 })}: must be ${expected}`);
}

/** Returns a duration in milliseconds, which can be Infinity. */
export function toMs(name: string, value: unknown): number {
  if (typeof value === "number" && value >= 0) return 1000 * value;
  if (typeof value === "string" && value !== "") {
    if (/^\d+(\.\d+)?$/.test(value)) return 1000 * Number(value);

    let ms = 0;
    let parsed = 0;
    for (const [part, number, unit = ""] of value.matchAll(DURATION_PART)) {
      ms += Number(number) * (UNIT_MS[unit] ?? 0);
      parsed += part.length;
    }
    if (parsed === value.length) return ms;
  }
  throw invalid(name, value, 'a number of seconds, or a duration such as "30s" or "1h30m"');
}

export function formatMs(ms: number): string {
  return `${ms > 0 ? Math.max(Math.round(ms), 1) : 0}ms`;
}

export function toDuration(name: string, value: unknown): string {
  const ms = toMs(name, value);
  if (ms > Number.MAX_SAFE_INTEGER) throw invalid(name, value, "a finite duration");
  return formatMs(ms);
}

export function toName(name: string, value: unknown): string {
  if (typeof value === "number" && Number.isFinite(value)) return String(value);
  if (typeof value !== "string") throw invalid(name, value, "a string");
  if (!isWellFormed(value)) throw new URIError(`${name} is not valid Unicode: it has an unpaired surrogate`);
  return value;
}

function toNonEmpty(name: string, value: unknown): string {
  if (value === "") throw invalid(name, value, "non-empty");
  return toName(name, value);
}

/** Like toName, but also accepts the string of a key that is not UTF-8. */
export function toKey(name: string, value: unknown): string {
  const isEscaped = typeof value === "string" && !isWellFormed(value) && keyText(keyBytes(value)) === value;
  return isEscaped ? value : toName(name, value);
}

/** Returns each key once. A string is iterable too, but is a mistake. */
export function toKeys(keys: unknown): string[] {
  const isList = typeof keys === "object" && keys !== null && Symbol.iterator in keys && !types.isUint8Array(keys);
  if (!isList) throw invalid("the list of keys", keys, "an array of strings");
  return [...new Set(Array.from(keys as Iterable<unknown>, (key) => toKey("a key", key)))];
}

export function toCount(name: string, value: unknown): number {
  const number = typeof value === "string" && /^\d+$/.test(value) ? Number(value) : (value as number);
  if (!Number.isSafeInteger(number) || number < 0) throw invalid(name, value, "a non-negative integer");
  return number;
}

export function toMaxInFlight(name: string, value: unknown): number {
  const limit = toCount(name, value);
  if (limit < 1 || limit > 1000) throw invalid(name, value, "1 to 1000, or omitted for no limit");
  return limit;
}

/** Returns an amount or a bound of a counter. A number beyond 2^53 has already been rounded. */
export function toInteger(name: string, value: unknown): bigint {
  const isExact =
    typeof value === "bigint" || Number.isSafeInteger(value) || (typeof value === "string" && /^-?\d+$/.test(value));
  if (!isExact || !isInt64(BigInt(value as bigint))) {
    throw invalid(name, value, "an integer of 64 bits, and a bigint beyond 2^53");
  }
  return BigInt(value as bigint);
}

/** Only an omitted amount is 1. An undefined one is a missing value. */
export function amountOf(args: readonly unknown[]): bigint {
  return toInteger("the amount", args.length === 0 ? 1 : args[0]);
}

export function isInt64(integer: bigint): boolean {
  return BigInt.asIntN(64, integer) === integer;
}

export function toDecimal(name: string, value: unknown): string {
  return String(toInteger(name, value));
}

function toTime(name: string, value: unknown): string {
  if (!types.isDate(value) || Number.isNaN(value.getTime())) throw invalid(name, value, "a valid Date");
  return value.toISOString();
}

/** No age is as large as a revision. */
const MIN_REVISION = 1e14;
/** As an age in seconds, this would be 31 years. */
const MIN_UNIX_TIME = 1e9;

function toPointInTime(name: string, value: unknown): string {
  if (types.isDate(value)) return toTime(name, value);
  if (typeof value === "string" && /^(now$|\d{4}-)/.test(value)) return value;
  if (typeof value !== "string" && typeof value !== "number") throw invalid(name, value, "a point in time");

  const isRevision = Number.isSafeInteger(Number(value)) && Number(value) >= MIN_REVISION;
  if (isRevision) return String(value);
  if (Number(value) >= MIN_UNIX_TIME) throw invalid(name, value, "a Date, an age or a revision, but not a Unix time");
  return toDuration(name, value);
}

export function toJobName(value: unknown): string {
  return toNonEmpty("the job's name", value);
}

/** Returns the whole characters of a reason that a dead letter can keep. */
export function toReason(reason: unknown = ""): Buffer {
  if (typeof reason !== "string") throw invalid("reason", reason, "a string");
  const body = Buffer.alloc(MAX_REASON_BYTES);
  return body.subarray(0, body.write(reason));
}

export function toFlag(name: string, value: unknown): true | undefined {
  if (typeof value !== "boolean") throw invalid(name, value, "true or false");
  return value || undefined;
}

/** Copies a value, so that a retry sends the same bytes even if the caller reuses its buffer. */
export function toBuffer(value: unknown): Buffer {
  if (typeof value === "string") return Buffer.from(value, "utf8");
  if (types.isUint8Array(value)) return Buffer.from(value);
  throw invalid("the value", value, "a string or a Uint8Array; use JSON.stringify for other types");
}

/**
 * Returns the value of a key, a change or a message as bytes. The type is the Uint8Array<ArrayBuffer> that fetch needs,
 * in a spelling that also compiles before TypeScript 5.7.
 */
export function bytes(record: { value_base64?: string }): ReturnType<Uint8Array["slice"]> {
  return Buffer.from(record.value_base64 ?? "", "base64");
}

export function checkFunction(name: string, value: unknown): void {
  if (typeof value !== "function") throw invalid(name, value, "a function");
}

export function toFences(fences: unknown = []): Fence[] {
  if (!Array.isArray(fences)) throw invalid("fences", fences, "an array of locks");
  return Array.from(fences, toFence);
}

export function toFence(fence?: Partial<Fence>): Fence {
  return { lock: toNonEmpty("a fence's lock", fence?.lock), token: toCount("a fence's token", fence?.token) };
}

/** The query parameter and the conversion of each option that has one. */
const PARAMETERS: Record<string, [string, (name: string, value: unknown) => Params[string]]> = {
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

function isPlainObject(value: unknown): value is object {
  return Object.prototype.toString.call(value) === "[object Object]";
}

/** Rejects the options that would be dropped: a misspelled `ttl` would otherwise make a key permanent. */
export function checkOptions(options: unknown, allowed: string[]): void {
  if (!isPlainObject(options)) throw invalid("options", options, "an object");
  for (const name of Object.keys(options)) {
    if (!allowed.includes(name)) throw new TypeError(`unknown option ${inspect(name)}: use ${allowed.join(", ")}`);
  }
  for (const name of allowed) {
    if (!(name in options)) continue;
    const value = Reflect.get(options, name);
    if (value === null) throw invalid(name, value, "a value, or omitted");
    if (value === undefined && GUARDS.has(name)) throw missingGuard(name);
  }
}

/** Checks options that are read later, when the caller may have changed its object. A spread would miss getters. */
export function copyOptions<T extends object>(options: T, allowed: string[]): T {
  checkOptions(options, allowed);
  const given = allowed.filter((name) => name in options);
  return Object.fromEntries(given.map((name) => [name, Reflect.get(options, name)])) as T;
}

/** Like copyOptions, and it also allows the options that every call has. */
export function copyCallOptions<T extends object>(options: T, ...allowed: (keyof T & string)[]): T {
  return copyOptions(options, [...allowed, "timeout", "signal"]);
}

/** Rejects options after a method's last parameter. It ignores other values, such as the index that `map` passes. */
export function rejectExtraOptions(method: string, extra: unknown[]): void {
  const options = extra.find((argument) => isPlainObject(argument) && Object.keys(argument).length > 0);
  if (!options) return;
  const name = inspect(Object.keys(options)[0]);
  throw new TypeError(`unknown option ${name}: ${method} takes no options in this position`);
}

/** Checks the options of a call, and returns those that are query parameters. */
export function toParams<T extends object>(options: T, ...allowed: (keyof T & string)[]): Params {
  checkOptions(options, [...allowed, "timeout", "signal"]);
  return convertOptions(options, allowed);
}

/** Like toParams, for a method of a transaction, which has no timeout or signal of its own. */
export function toTxParams<T extends object>(options: T, ...allowed: (keyof T & string)[]): Params {
  checkOptions(options, allowed);
  return convertOptions(options, allowed);
}

function convertOptions<T extends object>(options: T, allowed: (keyof T & string)[]): Params {
  const params: Params = {};
  for (const name of allowed) {
    const parameter = PARAMETERS[name];
    if (parameter && options[name] !== undefined) params[parameter[0]] = parameter[1](name, options[name]);
  }
  if (params.delay && params.at) throw new TypeError("delay and at are mutually exclusive");
  return params;
}

/** Expands an argument that is either the options, or the value of the most common one. */
export function toOptions<T extends object>(argument: T | Duration | undefined, name: keyof T): T {
  if (argument === undefined) return {} as T;
  return typeof argument === "object" && argument !== null ? argument : ({ [name]: argument } as T);
}

/** Returns a copy of the certificates, because an agent reads them for each new connection. */
export function toTls(tls: NonNullable<ClientOptions["tls"]>): object {
  checkOptions(tls, ["ca", "cert", "key"]);
  // Without a CA, Node.js would trust the public ones.
  if ("ca" in tls && tls.ca === undefined) throw missingGuard("tls.ca");

  const copy = (name: string, pem: unknown): unknown => {
    if (pem === undefined) return undefined;
    if (Array.isArray(pem) && pem.length > 0) return pem.map((item) => copy(name, item));
    const isPem = (typeof pem === "string" || types.isUint8Array(pem)) && pem.length > 0;
    if (!isPem) throw invalid(`tls.${name}`, pem, "the contents of a PEM file");
    return toBuffer(pem);
  };
  return { ca: copy("ca", tls.ca), cert: copy("cert", tls.cert), key: copy("key", tls.key) };
}

/** Returns the parameters of `Client.request`, together with those in the query of its route. */
export function toQuery(route: string, query: string | undefined, params: Params): Params {
  if (!isPlainObject(params)) throw invalid("the query", params, "an object");
  const all: Params = {};
  for (const [name, value] of new URLSearchParams(query)) {
    if (name !== "fence" && name in all) throw invalid("the route", route, `without a second ${name}`);
    all[name] = name === "fence" ? [...((all.fence as string[]) ?? []), value] : value;
  }

  for (const [name, value] of Object.entries(params)) {
    if (value === undefined && GUARD_PARAMS.has(name)) throw missingGuard(name);
    if (value === undefined) continue;
    if (name in all) throw invalid("the route", route, `without ${name}, which the parameters also have`);
    all[name] = toQueryValue(name, value);
  }
  return all;
}

function toQueryValue(name: string, value: unknown): Params[string] {
  const isDuration = ["ttl", "ensure_ttl", "delay", "visibility", "timeout"].includes(name);
  if (isDuration && value !== "none") return toDuration(name, value);
  if (["add", "min", "max"].includes(name)) return toDecimal(name, value);
  if (Array.isArray(value)) return Array.from(value, (item) => toKey(name, item));
  if (["string", "bigint", "boolean"].includes(typeof value) || Number.isFinite(value)) return value as Params[string];
  throw invalid(name, value, "a string, a number, a boolean or an array of strings");
}

export function rangeParams(range: KeyRange | { key: string }, allowed = ["start", "end"]): Params {
  if (typeof range !== "object") return { prefix: toKey("the prefix", range) };
  return Object.fromEntries(Object.entries(copyOptions(range, allowed)).map(([name, key]) => [name, toKey(name, key)]));
}

/** An empty or undefined variable would select every key, or every key on one side. */
export function checkDeletedRange(fields: Record<string, unknown>): void {
  for (const name of ["prefix", "start", "end"]) {
    if (name in fields && (fields[name] ?? "") === "")
      throw invalid(`the ${name} of a delete`, fields[name], "non-empty");
  }
}

export function conditionHeaders({ ifRevision, ifExists = false }: Conditions): Record<string, string> {
  const mustExist = toFlag("ifExists", ifExists);
  if (ifRevision === undefined) return mustExist ? { "If-Match": "*" } : {};
  if (mustExist) throw new TypeError("ifRevision and ifExists are mutually exclusive");
  return toCount("ifRevision", ifRevision) === 0 ? { "If-None-Match": "*" } : { "If-Match": `"${ifRevision}"` };
}

export function toRoute(...segments: string[]): string {
  const escaped = segments.map((segment) => {
    const name = (segments[0] === "history" ? toKey : toName)("a name or ID", segment);
    if (name === "") throw invalid("a name or ID", name, "non-empty");
    // Unescaped, "." and ".." would be relative paths.
    return name === "." || name === ".." ? "%2E".repeat(name.length) : percentEncode(name);
  });
  return `/v1/${escaped.join("/")}`;
}

/** Reports whether a selection is exactly `{ all: true }`. */
export function isAll(selection: unknown): boolean {
  return isPlainObject(selection) && Object.keys(selection).join() === "all" && Reflect.get(selection, "all") === true;
}

export function encodeTxn(then: Op[], { compares, otherwise, fences }: TxnOptions): Buffer {
  checkObjects("the list of operations", then);
  if (otherwise !== undefined) checkObjects("otherwise", otherwise);
  if (compares !== undefined) checkObjects("compares", compares);

  const txn = definedFields({ if: compares, then, else: otherwise, fences: toFences(fences) });
  // JSON.stringify has no way to write a bigint, so amounts and bounds lose their quotes afterwards.
  return Buffer.from(JSON.stringify(txn, encodeTxnField).replace(/"(add|min|max)":"(-?\d+)"/g, '"$1":$2'));
}

function checkObjects(name: string, list: unknown): void {
  if (!Array.isArray(list) || !Array.from(list).every(isPlainObject)) throw invalid(name, list, "an array of objects");
}

function encodeTxnField(name: string, field: unknown): unknown {
  if (field === undefined && !OPTIONAL_FIELDS.has(name)) throw missingGuard(name);
  if (field === undefined) return field;
  if (["ttl", "ensure_ttl", "delay"].includes(name)) return toDuration(name, field);
  if (["add", "min", "max"].includes(name)) return toDecimal(name, field);
  if (name === "name") return toJobName(field);
  if (["key", "prefix", "start", "end", "queue"].includes(name)) return toName(name, field);
  if (name === "text" && typeof field !== "string") throw invalid(name, field, "a string");
  if (typeof field === "number") return toCount(name, field);
  if (typeof field === "string" || typeof field === "boolean") return field;
  if (Array.isArray(field) && ["if", "then", "else", "fences"].includes(name)) return field;
  // JSON would omit a function, and lose the contents of a promise or a map.
  if (!isPlainObject(field)) throw invalid(name, field, "a string, a number, a boolean or an object");
  return encodeTxnObject(name, field);
}

function encodeTxnObject(name: string, object: object): object {
  const encoded: Record<string, unknown> = { ...object };
  if (name === "delete") checkDeletedRange(encoded);
  // Only a comparison may name the absence of a lease.
  if (name === "put" && encoded.lease === "") throw invalid("lease", encoded.lease, "non-empty");
  for (const names of [
    ["value", "text", "value_base64"],
    ["key", "key_base64"],
  ]) {
    const given = names.filter((name) => encoded[name] !== undefined);
    if (given.length > 1) throw new TypeError(`${names.join(", ")} are mutually exclusive`);
    // A result has no text if its value is not UTF-8, so an unused form may be undefined.
    if (given.length === 1) for (const name of names) if (name !== given[0]) delete encoded[name];
  }

  if (encoded.at !== undefined && typeof encoded.at !== "string") encoded.at = toTime("at", encoded.at);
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
export function definedFields<T extends object>(fields: T): T {
  return Object.fromEntries(Object.entries(fields).filter(([, value]) => value !== undefined)) as T;
}
