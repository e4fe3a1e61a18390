// Names are byte strings, and need not be UTF-8. In the dashboard, a lone surrogate from U+DC80 to U+DCFF stands for each
// byte that is not part of a character, as in Python's surrogateescape. So every name survives addresses and requests.

const escapeBase = 0xdc00

// character matches one well-formed UTF-8 sequence of several bytes, or else one byte that is not ASCII.
const character = new RegExp([
  "[\\xc2-\\xdf]_", "\\xe0[\\xa0-\\xbf]_", "[\\xe1-\\xec\\xee\\xef]__", "\\xed[\\x80-\\x9f]_",
  "\\xf0[\\x90-\\xbf]__", "[\\xf1-\\xf3]___", "\\xf4[\\x80-\\x8f]__", "[\\x80-\\xff]",
].join("|").replaceAll("_", "[\\x80-\\xbf]"), "g")

/** @type {(binary: string) => string} binary has one character per byte */
const fromBinary = binary => binary.replace(character, bytes => bytes.length === 1 ? String.fromCharCode(escapeBase + bytes.charCodeAt(0))
  : decodeURIComponent([...bytes].map(byte => "%" + byte.charCodeAt(0).toString(16)).join("")))

/**
 * escapedByte returns the byte that a lone surrogate stands for, in hexadecimal.
 * @type {(surrogate: string) => string}
 */
export const escapedByte = surrogate => (surrogate.charCodeAt(0) & 0xff).toString(16).toUpperCase().padStart(2, "0")

/** @type {(base64: string) => string} */
export const nameFromBase64 = base64 => fromBinary(atob(base64))

/**
 * keyOf returns the key of an item in a response.
 * @type {(item: { key?: string, key_base64?: string }) => string}
 */
export const keyOf = item => item.key ?? nameFromBase64(item.key_base64 ?? "")

/**
 * encodeName percent-encodes a name, like encodeURIComponent.
 * @type {(name: string | number | boolean) => string}
 */
export const encodeName = name => String(name).replace(/(\p{Cs})|\P{Cs}+/gu, (text, lone) => lone ? "%" + escapedByte(lone) : encodeURIComponent(text))

/**
 * decodeName reverses encodeName. It tolerates hand-typed addresses, such as #/keys/50%off.
 * @type {(encoded: string) => string}
 */
export const decodeName = encoded =>
  encoded.replace(/(?:%[\da-f]{2})+/gi, run => fromBinary(run.replace(/%(..)/g, (_, hex) => String.fromCharCode(Number.parseInt(hex, 16)))))
