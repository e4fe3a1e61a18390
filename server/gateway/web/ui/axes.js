// Scales and ticks for charts.

/** @typedef {{ ticks: number[], position: (value: number) => number }} Scale position is 0 at the bottom and 1 at the top */

const maxIntervals = 4
const multiples = (first, step, count) => Array.from({ length: count }, (_, i) => first + i * step)

/**
 * linearScale starts at zero, with ticks at 1, 2 or 5 times a power of ten.
 * @type {(values: number[]) => Scale}
 */
export function linearScale(values) {
  const max = Math.max(1, ...values)
  const power = 10 ** Math.floor(Math.log10(max / maxIntervals))
  const step = power * [1, 2, 5, 10].find(k => k * power * maxIntervals >= max)
  const intervals = Math.ceil(max / step)
  return { ticks: multiples(0, step, intervals + 1), position: v => v / (intervals * step) }
}

/**
 * byteScale is a linearScale whose ticks are round numbers of MiB or GiB.
 * @type {(values: number[]) => Scale}
 */
export function byteScale(values) {
  const unit = Math.max(...values) > 1000 * 2 ** 20 ? 2 ** 30 : 2 ** 20
  const { ticks, position } = linearScale(values.map(v => v / unit))
  return { ticks: ticks.map(t => t * unit), position: v => position(v / unit) }
}

/**
 * logScale has ticks at powers of ten. It keeps normal latencies readable next to a spike.
 * @type {(values: number[]) => Scale}
 */
export function logScale(values) {
  const exponents = values.filter(v => v > 0).map(Math.log10)
  const low = exponents.length > 0 ? Math.floor(Math.min(...exponents)) : 0
  const decades = Math.ceil(Math.max(low + 2, ...exponents)) - low
  return { ticks: multiples(low, 1, decades + 1).map(e => 10 ** e), position: v => Math.max(0, Math.log10(v) - low) / decades }
}

/**
 * timeTicks returns evenly spaced whole minutes between two times, which are in milliseconds since the epoch.
 * @type {(from: number, to: number, maxTicks: number) => number[]}
 */
export function timeTicks(from, to, maxTicks) {
  const minute = 60_000
  const step = minute * ([1, 2, 5, 10, 15].find(n => n * minute * maxTicks >= to - from) ?? 30)
  const first = Math.ceil(from / step) * step
  return multiples(first, step, Math.floor((to - first) / step) + 1)
}
