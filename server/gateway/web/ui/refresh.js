// Lets pages ask for a redraw, and tell how old their data is.

/** @type {() => Promise<void>} */
let redraw
let oldest = Infinity

/** @type {(handler: () => Promise<void>) => void} */
export const onRefresh = handler => { redraw = handler }

/**
 * refresh draws the current page again, in place. The promise is never rejected.
 * @type {() => Promise<void>}
 */
export const refresh = () => redraw()

/**
 * showsDataFrom records that the page being drawn has data that was requested earlier, in milliseconds since 1970.
 * @type {(time: number) => void}
 */
export const showsDataFrom = time => { oldest = Math.min(oldest, time) }

/**
 * startDrawing returns a function that tells the time of the oldest data that has been drawn since.
 * @type {() => () => number}
 */
export function startDrawing() {
  oldest = Date.now()
  return () => oldest
}
