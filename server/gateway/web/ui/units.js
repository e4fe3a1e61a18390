// These functions format numbers and times for people.

export const whole = n => Number(n).toLocaleString("en")
export const short = n => n >= 1e6 ? +(n / 1e6).toPrecision(3) + "M" : n >= 1e4 ? +(n / 1e3).toPrecision(3) + "k" : n >= 100 ? whole(Math.round(n)) : String(+n.toPrecision(2))
export const percent = share => share > 0 && share < .005 ? "<1%" : Math.round(100 * share) + "%"
export const rate = n => short(n) + "/s"
export const latency = ms => ms >= 1000 ? short(ms / 1000) + " s" : short(ms) + " ms"
export const count = (n, one, many = one + "s") => whole(n) + " " + (n === 1 ? one : many)

export const sum = numbers => numbers.reduce((a, b) => a + b, 0)

/**
 * latestAge returns how many samples before the end a time series has its current value, or 0 if it has none. Nodes sample at
 * different times, so the last few samples count as current.
 * @type {(values: (number | null)[]) => number}
 */
export const latestAge = values => Math.max(0, values.slice(-3).reverse().findIndex(v => v != null))
export const latest = values => values.at(-1 - latestAge(values))

// list joins names for a sentence.
export const list = names => names.length > 5 ? `${names.slice(0, 4).join(", ")} and ${names.length - 4} others` : names.join(", ").replace(/, ([^,]*)$/, " and $1")

export const bytes = n => {
  let unit = 0
  for (n = Number(n); n >= 1024 && unit < 5; unit++) n /= 1024
  return (unit === 0 ? Math.round(n) : n.toFixed(1)) + " " + ["B", "KiB", "MiB", "GiB", "TiB", "PiB"][unit]
}

// From how many seconds on a span uses a pair of units, and their sizes in seconds.
const unitPairs = [[2 * 86400, 86400, "days", 3600, "h"], [3600, 3600, "h", 60, "min"], [120, 60, "min", 1, "s"]]

/**
 * span formats a duration in two units, such as 2 h 59 min, because one alone would be off by up to a third.
 * @type {(ms: number) => string}
 */
export function span(ms) {
  const seconds = Math.round(ms / 1000), pair = unitPairs.find(([from]) => seconds >= from)
  if (!pair) return seconds + " s"
  const [, major, majorName, minor, minorName] = pair
  const rounded = Math.round(seconds / minor) * minor, rest = rounded % major / minor
  return `${Math.floor(rounded / major)} ${majorName}` + (rest > 0 ? ` ${rest} ${minorName}` : "")
}

// timeOf returns the time of a revision, whose bits above the lowest twelve are milliseconds since 2020.
export const timeOf = revision => new Date(Date.UTC(2020, 0, 1) + Math.floor(revision / 4096))
export const ago = revision => span(Math.max(0, Date.now() - timeOf(revision))) + " ago"
export const clock = (ms, parts = { hour: "2-digit", minute: "2-digit" }) => new Date(ms).toLocaleTimeString([], { ...parts, hourCycle: "h23" })

// dateTime formats a timestamp in UTC, such as 2030-01-31 14:03:00 UTC. All dates in the dashboard use this format.
export const dateTime = time => new Date(time).toISOString().slice(0, 19).replace("T", " ") + " UTC"

export const sentence = text => text && text[0].toUpperCase() + text.slice(1) + (/[.!?]$/.test(text) ? "" : ".")
