import { KvdError, NetworkError, NotSentError } from "./errors.js";

/** Tells the application that a wait reaches no node, once per outage and cause. */
export class OutageReporter {
  readonly #onOutage: (error: KvdError) => void;
  readonly #nodeCount: number;
  /** The failures since the last complete round over the nodes. */
  readonly #round: KvdError[] = [];
  readonly #reported = new Set<string>();
  /** The consecutive probes that have found no node ready. */
  #unreadyProbes = 0;

  constructor(nodeCount: number, onOutage: (error: KvdError) => void) {
    this.#nodeCount = nodeCount;
    this.#onOutage = onOutage;
  }

  /** Ends the outage, so that the next one is reported again. */
  reset(): void {
    this.#round.length = 0;
    this.#reported.clear();
    this.#unreadyProbes = 0;
  }

  recordReady(): void {
    this.#unreadyProbes = 0;
  }

  /** A node without a quorum keeps a wait open, so no attempt fails. A single probe may have met an election. */
  recordNoneReady(error: KvdError): void {
    this.#unreadyProbes++;
    if (this.#unreadyProbes !== 2) return;
    this.#onOutage(new KvdError("unavailable", `no node is ready, still waiting: ${error.message}`));
  }

  /** Records a failed attempt that will be retried. wasServed means that the node was healthy for a part of it. */
  recordFailure(error: KvdError, wasServed: boolean, hint = ""): void {
    if (wasServed) {
      // A ready node may keep failing slowly in the same way, which is not a new outage.
      const isRepeated = this.#reported.has(causeOf(error));
      this.reset();
      // Proxies and restarts routinely cut long waits.
      if (error instanceof NetworkError) return;
      if (isRepeated) this.#reported.add(causeOf(error));
    }

    this.#round.push(error);
    if (this.#round.length < this.#nodeCount) return;
    const errors = this.#round.splice(0);
    const causes = new Set(errors.map(({ message }) => message.replace(/^unavailable: /, "")));
    const summary = `no node is available, still retrying: ${[...causes].join("; ")}${hint}`;
    this.report(new KvdError("unavailable", summary, true), errors);
  }

  /** Reports an error, unless all of its causes have been reported during this outage. */
  report(error: KvdError, causes = [error]): void {
    const known = this.#reported.size;
    for (const cause of causes) this.#reported.add(causeOf(cause));
    if (this.#reported.size > known) this.#onOutage(error);
  }
}

/** Leaves out what varies between attempts: the details of a response, and numbers such as ports. */
function causeOf(error: KvdError): string {
  const isResponse = !(error instanceof NetworkError || error instanceof NotSentError);
  return isResponse ? error.reason : error.message.replace(/\d+/g, "");
}
