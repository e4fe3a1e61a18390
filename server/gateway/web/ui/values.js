// Formats and compares values.

import { button, drawnFrom, h, hint, lines } from "./dom.js"
import { count } from "./units.js"

// A value is displayed up to maxShown characters, or maxShownBytes if it is binary, until the user asks for all of it.
export const maxShown = 64 << 10
const maxShownBytes = 256
const maxIndent = 20
// Beyond maxDiffCells pairs of lines, everything between the first and the last change counts as changed.
const maxDiffCells = 1 << 22

// formatted indents JSON and truncates long text. It changes only whitespace, because parsing would round 64-bit numbers.
export function formatted(text) {
  if (text.length > maxShown || !/^\s*[[{]/.test(text)) return text.slice(0, maxShown)
  try {
    JSON.parse(text)
  } catch {
    return text
  }

  let depth = 0
  const newline = () => "\n" + "  ".repeat(Math.min(depth, maxIndent))
  return text.replace(/"(?:[^"\\]|\\.)*"|\{\}|\[\]|[{}[\],:]|\s+/g, token => {
    switch (token) {
      case "{": case "[": depth++; return token + newline()
      case "}": case "]": depth--; return newline() + token
      case ",": return token + newline()
      case ":": return ": "
      default: return token.trim()
    }
  })
}

// commonLengths returns, for each i and j, the length of the longest common subsequence of a[i:] and b[j:].
function commonLengths(a, b) {
  const lengths = Array.from({ length: a.length + 1 }, () => new Uint16Array(b.length + 1))
  for (let i = a.length - 1; i >= 0; i--) {
    for (let j = b.length - 1; j >= 0; j--) lengths[i][j] = a[i] === b[j] ? lengths[i + 1][j + 1] + 1 : Math.max(lengths[i + 1][j], lengths[i][j + 1])
  }
  return lengths
}

const marked = (tag, sign) => line => h(tag, {}, lines(sign + line + "\n"))
const kept = marked("span", "  "), removed = marked("del", "− "), added = marked("ins", "+ ")

function changedLines(a, b) {
  const out = []
  let i = 0, j = 0
  const lengths = a.length * b.length <= maxDiffCells && commonLengths(a, b)
  while (lengths && i < a.length && j < b.length) {
    if (a[i] === b[j]) {
      out.push(kept(a[i++]))
      j++
    } else {
      out.push(lengths[i + 1][j] >= lengths[i][j + 1] ? removed(a[i++]) : added(b[j++]))
    }
  }
  return [...out, ...a.slice(i).map(removed), ...b.slice(j).map(added)]
}

// difference returns a line diff of two values.
export function difference(before, after) {
  const a = formatted(before).split("\n"), b = formatted(after).split("\n")
  let from = 0, end = 0
  while (from < a.length && from < b.length && a[from] === b[from]) from++
  while (end < a.length - from && end < b.length - from && a.at(-1 - end) === b.at(-1 - end)) end++
  return [...a.slice(0, from).map(kept), ...changedLines(a.slice(from, a.length - end), b.slice(from, b.length - end)), ...a.slice(a.length - end).map(kept)]
}

/** @type {(base64?: string) => Uint8Array} */
export const bytesOf = base64 => Uint8Array.from(atob(base64 ?? ""), c => c.charCodeAt(0))

/**
 * textOf returns a value as text, or null if it is not UTF-8.
 * @type {(data: Uint8Array) => string | null}
 */
export function textOf(data) {
  try {
    return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(data)
  } catch {
    return null
  }
}

/** @type {(data: Uint8Array) => string} */
const hex = data => Array.from(data, byte => byte.toString(16).padStart(2, "0")).join(" ")

/** @type {(data: Uint8Array, fileName: string, label?: string) => HTMLElement} */
export const downloadButton = (data, fileName, label = "Download") => button(label, () => {
  const anchor = h("a", { href: URL.createObjectURL(new Blob([data])), download: fileName.split("/").pop() || "value" })
  anchor.click()
  setTimeout(() => URL.revokeObjectURL(anchor.href), 1000)
}, "quiet")

/**
 * valueView shows a whole value, with its size and a download.
 * @type {(data: Uint8Array, fileName: string) => HTMLElement}
 */
export function valueView(data, fileName) {
  const text = textOf(data)
  const isTruncated = text == null ? data.length > maxShownBytes : text.length > maxShown
  const body = h("pre", { tabindex: 0 }, lines(text == null ? hex(data.subarray(0, maxShownBytes)) : formatted(text)))
  const truncation = isTruncated && h("span", {}, ", preview truncated ", button("Show all", () => {
    body.replaceChildren(h("span", {}, lines(text ?? hex(data))))
    truncation.remove()
  }, "quiet"))
  return drawnFrom(`${fileName} ${text == null} ${text ?? data}`, h("div", { class: "value" }, data.length > 0 ? body : hint("The value is empty."),
    h("p", { class: "soft" }, count(data.length, "byte"), text == null && ", binary", truncation, " ", downloadButton(data, fileName))))
}
