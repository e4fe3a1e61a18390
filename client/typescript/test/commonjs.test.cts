import assert from "node:assert/strict";
import { test } from "node:test";
import { Client, KvdError } from "kvd";

test("CommonJS gets the same classes as ESM", async () => {
  const esm = await import("kvd");
  assert.equal(esm.Client, Client);
  assert.equal(esm.KvdError, KvdError);
});
