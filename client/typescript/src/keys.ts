// Keys are bytes, and other APIs can write keys that are not UTF-8. In the string of such a key, each invalid byte is a
// lone surrogate from U+DC80 to U+DCFF, as in Python's surrogateescape.

import { isUtf8 } from "node:buffer";

const ESCAPE_BASE = 0xdc00;

export function isWellFormed(text: string): boolean {
  return !/\p{Surrogate}/u.test(text);
}

export function keyBytes(key: string): Buffer {
  if (isWellFormed(key)) return Buffer.from(key);
  const encode = (char: string) =>
    isWellFormed(char) ? Buffer.from(char) : Buffer.of(char.charCodeAt(0) - ESCAPE_BASE);
  return Buffer.concat([...key].map(encode));
}

export function keyText(key: Buffer): string {
  let text = "";
  for (let start = 0; start < key.length; ) {
    const char = [1, 2, 3, 4].map((length) => key.subarray(start, start + length)).find((part) => isUtf8(part));
    text += char?.toString() ?? String.fromCharCode(ESCAPE_BASE + key.readUInt8(start));
    start += char?.length ?? 1;
  }
  return text;
}

/** Orders keys by their bytes, as kvd does. JavaScript orders strings by UTF-16 code units. */
export function compareKeys(a: string, b: string): number {
  return keyBytes(a).compare(keyBytes(b));
}

export function percentEncode(text: string): string {
  return isWellFormed(text) ? encodeURIComponent(text) : keyBytes(text).toString("hex").replace(/../g, "%$&");
}
