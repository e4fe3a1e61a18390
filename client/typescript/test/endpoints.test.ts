// A client stays on one cluster, and sends no token in the clear to another host.

import assert from "node:assert/strict";
import { once } from "node:events";
import http from "node:http";
import { type AddressInfo, Socket } from "node:net";
import { type TestContext, test } from "node:test";
import { Client } from "kvd";
import { fails, startMock } from "./helpers.js";

/** A node responds with its URL as the value of every key. A proxy may drop the cluster of a request. */
async function startNode(t: TestContext, cluster: string, checksHeader = true) {
  const node = await startMock(t, ({ headers }, res) => {
    const isForOther = checksHeader && (headers["kvd-cluster"] ?? node.cluster) !== node.cluster;
    if (isForOther) res.writeHead(421).end('{"error": {"reason": "other_cluster"}}');
    else res.end(JSON.stringify({ key: node.url }));
  });
  node.cluster = cluster;
  return node;
}

function connect(...nodes: { url: string }[]): Client {
  const urls = nodes.map(({ url }) => url);
  return new Client(urls, { randomize: false, timeout: 3 });
}

const servedBy = async (client: Client) => (await client.get("k"))?.key;

/** Starts a node that does not enforce the oldest level itself. Without a level, it denies the cluster's status. */
async function startOlderNode(t: TestContext, status: { feature_level?: number }) {
  const node = await startMock(t, (_, res, { pathname }) => {
    if (pathname !== "/v1/cluster") res.end('{"key": "k"}');
    else res.writeHead(status.feature_level ? 200 : 403).end(JSON.stringify(status));
  });
  node.identity["Kvd-Node"] = "n1";
  const queries = () => node.requests.filter(({ pathname }) => pathname === "/v1/cluster").length;
  return { node, client: new Client([node.url]), queries };
}

test("a low feature level gets no request until the upgrade is finalized", async (t) => {
  const status = { feature_level: 8 };
  const { node, client, queries } = await startOlderNode(t, status);
  await fails(client.put("k", ""), "unsupported");
  await assert.rejects(client.get("k"), /level 8.*kvctl upgrade finish/);
  assert.deepEqual([queries(), node.requests.length], [2, 2]);

  status.feature_level = 9;
  await client.get("k");
  await client.get("k");
  assert.equal(queries(), 3);
});

test("the view permission is not required", async (t) => {
  const { client, queries } = await startOlderNode(t, {});
  await client.get("k");
  await client.get("k");
  assert.equal(queries(), 1);
});

test("a current node is not queried for the feature level", async (t) => {
  const { node, client, queries } = await startOlderNode(t, {});
  node.identity["Kvd-Feature-Level"] = "10";
  await client.get("k");
  assert.equal(queries(), 0);
});

test("different clusters are refused until they agree", async (t) => {
  const [a, b] = [await startNode(t, "a"), await startNode(t, "b")];
  const client = connect(a, b);
  await fails(client.lock("l", 10), "mixed_clusters");
  b.isDown = true;
  await fails(client.get("k"), "mixed_clusters");
  assert.deepEqual([...a.requests, ...b.requests], []);
  Object.assign(b, { isDown: false, cluster: "a" });
  assert.equal(await servedBy(client), a.url);
});

test("an endpoint that was down is checked before its use", async (t) => {
  const [a, late, b] = [await startNode(t, "a"), await startNode(t, "other", false), await startNode(t, "a")];
  late.isDown = true;
  const client = connect(a, late, b);
  assert.equal(await servedBy(client), a.url);
  late.isDown = false;
  a.isDown = true;
  assert.equal(await servedBy(client), b.url);
  b.isDown = true;
  await fails(client.get("k"), "unavailable");
  assert.deepEqual(late.requests, []);
});

test("nodes that have not joined are checked again", async (t) => {
  const [a, b] = [await startNode(t, ""), await startNode(t, "")];
  const client = connect(a, b);
  await client.get("k");
  a.cluster = "a";
  b.cluster = "b";
  await fails(client.get("k"), "mixed_clusters");
});

test("only a whole new cluster replaces the old one", async (t) => {
  const [a, b, c] = [await startNode(t, "old"), await startNode(t, "old"), await startNode(t, "old")];
  const client = connect(a, b, c);
  assert.equal(await servedBy(client), a.url);
  a.cluster = "new";
  b.cluster = "new";
  assert.equal(await servedBy(client), c.url);
  c.cluster = "new";
  assert.ok(await servedBy(client));
});

test("a client with one endpoint stays with its first cluster", async (t) => {
  const node = await startNode(t, "a");
  const client = connect(node);
  assert.equal(await servedBy(client), node.url);
  node.cluster = "b";
  for (let i = 0; i < 3; i++) await fails(client.get("k"), "mixed_clusters");
  await fails(client.put("k", ""), "mixed_clusters");
  assert.equal(await servedBy(connect(node)), node.url);
  node.cluster = "a";
  assert.equal(await servedBy(client), node.url);
});

test("the first response pins the cluster if a proxy denies /livez", async (t) => {
  const expected: unknown[] = [];
  const server = http.createServer(({ url, headers }, res) => {
    if (url === "/livez") return void res.writeHead(404).end();
    expected.push(headers["kvd-cluster"]);
    res.writeHead(200, { "Kvd-Cluster": "a" }).end("{}");
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close().closeAllConnections());

  const client = connect({ url: `http://127.0.0.1:${(server.address() as AddressInfo).port}` });
  await client.get("k");
  await client.get("k");
  assert.deepEqual(expected, [undefined, "a"]);
});

test("another host gets a token only if that is allowed", async (t) => {
  const tokens: unknown[] = [];
  const { url } = await startMock(t, ({ headers }, res) => {
    tokens.push(headers.authorization);
    res.end("{}");
  });
  const { connect } = Socket.prototype;
  t.mock.method(Socket.prototype, "connect", function (this: Socket, ...args: Parameters<typeof connect>) {
    return connect.apply(Object.defineProperty(this, "remoteAddress", { value: "192.0.2.1" }), args);
  });

  await fails(new Client([url], "secret").get("k"), "token_in_clear");
  await fails(new Client([url, url], "secret").put("k", ""), "token_in_clear");
  await fails(new Client([url.replace("//", "//app:secret@")]).get("k"), "token_in_clear");
  await new Client([url]).get("k");
  await new Client([url], { token: "meshed", allowTokenInClear: true }).get("k");
  assert.deepEqual(tokens, [undefined, "Bearer meshed"]);
});

test("neither a proxy in the global agent nor a redirect gets the token", async (t) => {
  const other = await startMock(t, (_, res) => res.end("{}"));
  const redirecting = await startMock(t, (_, res) => res.writeHead(307, { Location: other.url }).end());
  const proxied = t.mock.method(http.globalAgent as unknown as { addRequest(): void }, "addRequest");
  await fails(new Client([redirecting.url], "secret").get("k"), "http");
  assert.deepEqual([proxied.mock.callCount(), other.requests], [0, []]);
});
