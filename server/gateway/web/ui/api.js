// Calls to the HTTP API.

import { askForLogin, hasExpired, token } from "./login.js"
import { encodeName } from "./names.js"
import { causeOfTimeout } from "./outage.js"
import { showsDataFrom } from "./refresh.js"

// After an error with one of these reasons, a write may have been executed.
const inconclusive = ["unreachable", "outcome_unknown", "answer_lost", "deadline", "canceled", "internal", "request_expired"]

export class Failure extends Error {
  constructor(status, error, method = "GET") {
    super(error.message.replace(/`(kvctl [^`]*)`/g, "'$1'"))
    this.status = status
    this.reason = error.reason
    this.revision = error.revision
    this.nodes = error.nodes
    this.isOutcomeUnknown = method !== "GET" && inconclusive.includes(error.reason)
  }
}

const defaultTimeout = 15_000

// The node must time out first, so that its error says what has happened.
const maxTimeoutSeconds = 300, timeoutMargin = 5000

/**
 * withMaxTimeout gives a request whose work grows with the data as much time as the API allows.
 * @type {(options: { params?: object, body?: string, signal?: AbortSignal }) => object}
 */
export const withMaxTimeout = options =>
  ({ ...options, params: { ...options.params, timeout: maxTimeoutSeconds + "s" }, timeout: 1000 * maxTimeoutSeconds + timeoutMargin })

/** @type {() => string} crypto.randomUUID is not available over plain HTTP */
const newIdempotencyKey = () => crypto.getRandomValues(new Uint32Array(4)).join("-")

// call calls the API. If the API requires a login, call asks the user for one and tries again.
export async function call(method, path, options = {}) {
  for (;;) {
    if (hasExpired()) await askForLogin(options.signal)
    try {
      return await attempt(method, path, options)
    } catch (err) {
      if (["unavailable", "deadline"].includes(err.reason)) err.message = await causeOfTimeout(err.message)
      if (err.status !== 401) throw err
      await askForLogin(options.signal)
    }
  }
}

// attempt sends a request once.
export async function attempt(method, path, { params = {}, headers = {}, body, signal, timeout = defaultTimeout }) {
  const query = Object.entries(params).filter(([, value]) => value != null && value !== "").map(([name, value]) => `${name}=${encodeName(value)}`).join("&")
  const unreachable = status =>
    new Failure(status, { reason: "unreachable", message: method === "GET" ? "This node is unreachable." : "No response arrived from this node." }, method)
  if (token) headers = { ...headers, Authorization: "Bearer " + token }
  // Browsers and proxies resend a request, even a POST, if its connection closes before the response.
  if (method !== "GET") headers = { ...headers, "Idempotency-Key": newIdempotencyKey() }
  let response, text
  try {
    // Relative to /ui/, because a reverse proxy may serve /ui/ and /v1/ below a path of its own.
    response = await fetch("../v1/" + path + (query && "?" + query), {
      method, headers: { Accept: "application/json", "Kvd-Dashboard": "1", ...headers }, body,
      signal: AbortSignal.any([AbortSignal.timeout(timeout), ...(signal ? [signal] : [])]),
    })
    text = await response.text()
  } catch (err) {
    if (signal?.aborted) throw err
    throw unreachable(0)
  }
  if (response.status === 204 || response.status === 304) return null
  let data
  try {
    data = JSON.parse(text)
  } catch {
    if (response.status >= 500) throw unreachable(response.status) // a reverse proxy's error page
    const isPlainText = text.trim() && response.headers.get("Content-Type")?.startsWith("text/plain")
    throw new Failure(response.status, { reason: "refused", message: isPlainText ? text.trim() : `A proxy has responded with status ${response.status}.` })
  }
  if (!response.ok) throw new Failure(response.status, data.error, method)
  return data
}

export const get = (path, params, signal) => call("GET", path, { params, signal })

// cache has the latest response, or error, for each ID that cached was called with.
const cache = new Map()
const maxWait = 500 // how long a page waits for a response that it lacks
const maxAge = 3000 // data is dropped if a new request takes longer than this
const retryAfter = 1000
const maxUnused = 15_000 // an entry is dropped if no page has asked for it for this long
let expiredAt = 0

/**
 * cached returns the latest data or error of a request, and repeats it once that is older than `every` ms. It waits only for
 * the first response, and at most maxWait: a later one appears when the page is refreshed.
 * @type {(id: string, request: () => Promise<any>, every: number) => Promise<{ data?: any, error?: Error }>}
 */
export async function cached(id, request, every) {
  for (const [other, { usedAt }] of cache) if (Date.now() - usedAt > maxUnused) cache.delete(other)
  if (!cache.has(id)) cache.set(id, { at: -Infinity, requestedAt: 0 })
  const entry = cache.get(id), isExpired = isOutdated(entry.requestedAt)
  entry.usedAt = Date.now()
  if (!entry.pending && (isExpired || performance.now() - entry.at >= (entry.error ? retryAfter : every))) {
    const requestedAt = Date.now(), expiry = setTimeout(() => { entry.data = null }, maxAge)
    entry.pending = request().then(data => Object.assign(entry, { data, error: null }), error => Object.assign(entry, { error, data: null }))
      .finally(() => { clearTimeout(expiry); Object.assign(entry, { pending: null, at: performance.now(), requestedAt }) })
  }
  if (isExpired || !(entry.data || entry.error)) await Promise.race([entry.pending, new Promise(done => setTimeout(done, maxWait))])
  if (entry.data && id !== "whoami") showsDataFrom(entry.requestedAt) // pages do not display the identity
  return entry
}

/** @type {(path: string, every?: number) => ReturnType<typeof cached>} */
export const cachedGet = (path, every = 1000) => cached(path, () => get(path), every)

/**
 * expireCache makes cached repeat all requests, because a write may have changed their results.
 * @type {() => void}
 */
export const expireCache = () => { expiredAt = Date.now() }

/**
 * isOutdated reports whether this tab has written since it sent a request.
 * @type {(requestedAt: number) => boolean}
 */
export const isOutdated = requestedAt => requestedAt <= expiredAt
