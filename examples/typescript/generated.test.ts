// Tests a client that openapi-typescript generates from kvd's OpenAPI document.
// usage: node dist/generated.test.js ENDPOINT

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { test } from "node:test";
import createClient from "openapi-fetch";
import type { components, paths } from "./dist/openapi.js";

const kvd = createClient<paths>({
  baseUrl: `${process.argv[2]}/v1`,
  // openapi-fetch ignores media types: it parses every response as JSON, and would store values with quotes.
  headers: { Accept: "application/json" },
  bodySerializer: (body) => (typeof body === "string" ? body : JSON.stringify(body)),
});

function ok<T>({ data, error }: { data?: T; error?: components["schemas"]["Error"] }): T {
  assert.ok(data, error?.error.message);
  return data;
}

test("compare-and-swap", async () => {
  const path = { key: "generated/a b" };
  const created = await kvd.PUT("/keys/{key}", { params: { path, header: { "If-None-Match": "*" } }, body: "hi" });
  const params = { path, header: { "If-Match": `"${ok(created).revision}"` }, query: { timeout: "5s" } };
  ok(await kvd.PUT("/keys/{key}", { params, body: "hello" }));
  assert.equal((await kvd.PUT("/keys/{key}", { params, body: "late" })).error?.error.reason, "condition_failed");

  const kv = ok(await kvd.GET("/keys/{key}", { params: { path } }));
  assert.ok(typeof kv === "object");
  assert.equal(kv.text, "hello");

  const { key, text, value_base64 } = kv;
  const body = {
    if: [
      { key, text },
      { key, value_base64 },
    ],
    then: [{ delete: { key } }],
  };
  assert.equal(ok(await kvd.POST("/txn", { body })).results[0]?.delete?.deleted, 1);
});

test("invalid transaction", async () => {
  // @ts-expect-error: a version is a number
  const { response } = await kvd.POST("/txn", { body: { if: [{ key: "a", version: "x" }] } });
  assert.equal(response.status, 400);
});

test("idempotency key", async () => {
  const params = { path: { key: "generated/n" }, header: { "Idempotency-Key": randomUUID() } };
  const add = (delta: number) => kvd.POST("/keys/{key}", { params: { ...params, query: { add: delta } } });
  assert.equal(ok(await add(2)).number, 2);
  assert.equal(ok(await add(2)).number, 2);
  assert.equal((await add(3)).error?.error.reason, "idempotency_key_reused");
});

test("fenced push", async () => {
  const path = { name: "generated/jobs" };
  const { lock, token } = ok(await kvd.POST("/locks/{name}", { params: { path, query: { ttl: "30s" } } }));
  const body = { fences: [{ lock, token }], then: [{ push: { queue: path.name, text: "job" } }] };
  ok(await kvd.POST("/txn", { body }));
  ok(await kvd.DELETE("/locks/{name}", { params: { path, query: { token } } }));
  const query = { fence: [`${lock}=${token}`] };
  assert.equal(
    (await kvd.DELETE("/keys/{key}", { params: { path: { key: "a" }, query } })).error?.error.reason,
    "fenced",
  );

  const { id, text } = ok(await kvd.POST("/queues/{name}/pop", { params: { path } }));
  assert.equal(text, "job");
  ok(await kvd.DELETE("/queues/{name}/{id}", { params: { path: { ...path, id } } }));
});
