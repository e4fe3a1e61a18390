// Calls to the HTTP API.

import { askForLogin, hasExpired, token } from "./login.js"

export class Failure extends Error {
  constructor(status, error) {
    super(error.message)
    this.status = status
    this.reason = error.reason
    this.revision = error.revision
  }
}

const timeout = 15_000

// call calls the API. If the API requires a login, call asks the user for one and tries again.
export async function call(method, path, options = {}) {
  for (;;) {
    if (hasExpired()) await askForLogin(options.signal)
    try {
      return await attempt(method, path, options)
    } catch (err) {
      if (err.status !== 401) throw err
      await askForLogin(options.signal)
    }
  }
}

async function attempt(method, path, { params = {}, headers = {}, body, signal }) {
  const query = new URLSearchParams(Object.entries(params).filter(([, value]) => value != null && value !== ""))
  if (token) headers = { ...headers, Authorization: "Bearer " + token }
  let response, text
  try {
    // Relative to /ui/, because a reverse proxy may serve /ui/ and /v1/ below a path of its own.
    response = await fetch("../v1/" + path + (query.size ? "?" + query : ""), {
      method, headers: { Accept: "application/json", ...headers }, body,
      signal: AbortSignal.any([AbortSignal.timeout(timeout), ...(signal ? [signal] : [])]),
    })
    text = await response.text()
  } catch (err) {
    if (signal?.aborted) throw err
    throw new Failure(0, { reason: "unreachable", message: "This node is unreachable." })
  }
  if (response.status === 204) return null
  let data
  try {
    data = JSON.parse(text)
  } catch {
    throw new Failure(response.status, { reason: "refused", message: text.trim() || response.statusText })
  }
  if (!response.ok) throw new Failure(response.status, data.error)
  return data
}

export const get = (path, params, signal) => call("GET", path, { params, signal })

// cache has the latest response, or error, of each path that cachedGet was called with.
const cache = new Map()
const maxWait = 500 // how long a page waits for the first response
const maxAge = 3000 // data is dropped if a new request takes longer than this

// cachedGet returns the latest data or error of a path, and requests it again once it is older than `every` ms. It
// waits only for the first response, and at most maxWait: a later one appears when the page is refreshed.
export async function cachedGet(path, every = 1000) {
  if (!cache.has(path)) cache.set(path, { at: -Infinity })
  const entry = cache.get(path)
  if (!entry.pending && performance.now() - entry.at >= every) {
    const expiry = setTimeout(() => { entry.data = null }, maxAge)
    entry.pending = get(path).then(data => Object.assign(entry, { data, error: null }), error => Object.assign(entry, { error, data: null }))
      .finally(() => { clearTimeout(expiry); Object.assign(entry, { pending: null, at: performance.now() }) })
  }
  await Promise.race([entry.pending, new Promise(done => setTimeout(done, entry.data || entry.error ? 0 : maxWait))])
  return entry
}

export const clearCache = () => cache.clear()
