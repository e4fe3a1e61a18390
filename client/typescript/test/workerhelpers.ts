// A worker that runs until its test stops it, and a node whose responses to a worker the test decides.

import assert from "node:assert/strict";
import { text as readBody } from "node:stream/consumers";
import type { TestContext } from "node:test";
import { Client, type Job, type KvdError, type WorkOptions } from "kvd";
import { REQUEST_ID, VirtualClock } from "./clock.js";
import { startMock, until } from "./helpers.js";

/** Works on the queue that has the test's name. */
export function startWorker(t: TestContext, c: Client, handler: (job: Job) => unknown, options: WorkOptions = {}) {
  const controller = new AbortController();
  t.after(() => controller.abort());
  const errors: KvdError[] = [];
  const onError = (error: unknown) => errors.push(error as KvdError);
  const done = c.work(t.name, handler, { onError, ...options, signal: controller.signal });
  const stop = () => {
    controller.abort();
    return done;
  };
  return { errors, done, stop, signal: controller.signal };
}

/** A handler that ends when the test says so. */
export function newManualHandler() {
  const runs = new Map<string, { job: Job; resolve(): void; reject(error: unknown): void }>();
  return {
    runs,
    handle: (job: Job) => new Promise<void>((resolve, reject) => runs.set(job.text ?? "", { job, resolve, reject })),
    async started(text: string) {
      await until(() => runs.has(text));
      return runs.get(text) ?? assert.fail();
    },
  };
}

export type Entry = {
  id: string;
  queue?: string;
  outcome: string;
  delay?: string;
  reason?: string;
  max_attempts?: number;
  alone?: boolean;
};

export class Exchange {
  readonly params: URLSearchParams;
  readonly body: string;
  readonly #respond: (status: number, body: string) => void;

  constructor(params: URLSearchParams, body: string, respond: (status: number, body: string) => void) {
    this.params = params;
    this.body = body;
    this.#respond = respond;
  }

  get count(): number {
    return Number(this.params.get("count"));
  }

  get entries(): Entry[] {
    return JSON.parse(this.body).jobs;
  }

  get outcomes(): string[] {
    return this.entries.map(({ id, outcome }) => `${outcome} ${id}`);
  }

  /** Each message has its ID as its text. */
  deliver(ids: string[], fields: object = {}, waited_ms = 0): void {
    this.reply({ messages: ids.map((id) => ({ id, text: id, attempts: 1, ...fields })), waited_ms });
  }

  reply(body: object = { missing: [] }, status = 200): void {
    this.#respond(status, JSON.stringify(body));
  }
}

/**
 * `pops` and `settles` have the requests that the test has not taken yet. A canceled pop gets
 * the messages in `late`. Time stands still until the test advances `clock`.
 */
export async function startScriptedNode(t: TestContext) {
  const clock = new VirtualClock(t);
  const [pops, settles, others] = [[] as Exchange[], [] as Exchange[], [] as Exchange[]];
  const late: string[] = [];
  const node = await startMock(t, async (req, res, { pathname, searchParams }) => {
    const id = req.headers[REQUEST_ID];
    const exchange = new Exchange(searchParams, await readBody(req), (status, body) => {
      clock.held.delete(id);
      res.writeHead(status).end(body);
    });
    clock.held.add(id);
    if (pathname.endsWith("/settle")) settles.push(exchange);
    else if (!pathname.endsWith("/pop")) others.push(exchange);
    else if (searchParams.get("wait") !== "0ms") pops.push(exchange);
    else if (late.length > 0) exchange.deliver(late);
    else exchange.reply({}, 204);
  });
  // The server would close idle connections by the real clock.
  node.server.keepAliveTimeout = 0;
  const next = async (exchanges: Exchange[]) => {
    await clock.idle();
    return exchanges.shift() ?? assert.fail("the worker has not sent the request");
  };

  /** Confirms the next settle, and returns it. */
  const confirm = async (...missing: string[]) => {
    const exchange = await next(settles);
    exchange.reply({ missing });
    return exchange;
  };
  const client = new Client([node.url]);
  return {
    client,
    clock,
    pops,
    settles,
    late,
    confirm,
    pop: () => next(pops),
    settle: () => next(settles),
    other: () => next(others),
  };
}
