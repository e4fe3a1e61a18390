// What the tests against the nodes in ENDPOINTS share.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { createServer, type IncomingMessage, request, type ServerResponse } from "node:http";
import type { AddressInfo } from "node:net";
import type { TestContext } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Client } from "kvd";

export const ENDPOINTS = process.env.ENDPOINTS?.split(",") ?? assert.fail("ENDPOINTS is not set");
export const KEYS_PATH = "/v1/idempotency-keys";
export const client = new Client(ENDPOINTS);

/**
 * Starts a proxy to the first node. While it hangs, requests arrive, but responses do not. Its faults spare requests
 * for idempotency keys and the cluster ID, so that they hit the call itself.
 */
export async function startProxy(t: TestContext) {
  const state = { hangs: false, readiness: 0, requests: [] as URL[], errors: [] as string[] };
  const server = createServer((req, res) => {
    const url = new URL(req.url ?? "", ENDPOINTS[0]);
    if (url.pathname !== "/livez") state.requests.push(url);
    if (url.pathname === "/readyz" && state.readiness) return void res.writeHead(state.readiness).end();
    const isSpared = url.pathname === KEYS_PATH || url.pathname === "/livez";
    const hangs = () => state.hangs && !isSpared;
    const reason = url.pathname !== "/readyz" && !isSpared && state.errors.shift();
    if (reason) return void res.writeHead(409).end(JSON.stringify({ error: { reason } }));

    const upstream = request(url, { method: req.method, headers: req.headers, agent: false }, (response) => {
      res.writeHead(response.statusCode ?? 500);
      response.on("data", (data) => hangs() || res.write(data)).on("end", () => hangs() || res.end());
    });
    req.pipe(upstream.on("error", () => res.destroy()));
    res.on("close", () => upstream.destroy());
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  const close = () => server.close().closeAllConnections();
  t.after(close);

  const { port } = server.address() as AddressInfo;
  const url = `http://127.0.0.1:${port}`;
  /** Returns a client that starts at the proxy, and can fail over. */
  const first = () => new Client([url, ...ENDPOINTS], { randomize: false });
  return Object.assign(state, {
    url,
    close,
    disconnect: () => server.closeAllConnections(),
    first,
    only: new Client([url]),
  });
}

export async function until(condition: () => unknown): Promise<void> {
  while (!(await condition())) await sleep(100);
}

export const fails = (result: Promise<unknown>, reason: string) => assert.rejects(result, { reason });
export const aborts = (result: Promise<unknown>) => assert.rejects(result, { name: "AbortError" });
export const text = async (key: string) => (await client.get(key))?.text;

/**
 * Starts a server that stands in for a node. It is ready until `hangs` is set, and passes other requests to serve. With
 * hidesKeys, it always issues idempotency keys itself, and does not record those requests.
 */
export async function startMock(
  t: TestContext,
  serve: (req: IncomingMessage, res: ServerResponse, url: URL) => unknown,
  { hidesKeys = true } = {},
) {
  const state = { hangs: false, isDown: false, cluster: "", readiness: 200, probes: 0, requests: [] as URL[] };
  const identity: Record<string, string> = {};
  const server = createServer((req, res) => {
    const url = new URL(req.url ?? "", "http://127.0.0.1");
    if (state.isDown) return void res.destroy();
    if (url.pathname === "/livez") return void res.writeHead(200, { "Kvd-Cluster": state.cluster, ...identity }).end();
    if (url.pathname === KEYS_PATH && hidesKeys) return void res.end('{"key": "issued"}');
    if (url.pathname === "/readyz") state.probes++;
    else state.requests.push(url);
    if (state.hangs) return;
    if (url.pathname === "/readyz") res.writeHead(state.readiness).end();
    else serve(req, res, url);
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  const close = () => server.close().closeAllConnections();
  t.after(close);
  return Object.assign(state, {
    url: `http://127.0.0.1:${(server.address() as AddressInfo).port}`,
    server,
    close,
    identity,
  });
}

/** Runs a program in which c is a client, and collects its stderr. */
export function startProgram(t: TestContext, endpoints: string[], code: string) {
  const program = `import { Client } from "kvd"; const c = new Client(${JSON.stringify(endpoints)}); ${code}`;
  const child = spawn(process.execPath, ["--input-type=module", "-e", program]);
  t.after(() => child.kill());
  const state = { stderr: "", exit: once(child, "exit") };
  child.stderr.on("data", (data) => {
    state.stderr += data;
  });
  return state;
}
