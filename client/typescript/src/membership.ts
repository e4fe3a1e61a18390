// Keeps a client on one cluster. Two clusters would grant the same lock twice.

import { NotSentError } from "./errors.js";
import { Scope } from "./scope.js";

export const CLUSTER_HEADER = "kvd-cluster";
/** The lowest feature level of a cluster that the client supports. */
const OLDEST_LEVEL = 9;
/** How much longer than the first endpoint the others may take to report their cluster. */
const OTHER_ENDPOINTS_WAIT_MS = 500;

/** A node that has not joined a cluster reports "". The ID is undefined if a node or a proxy withholds it. */
export type ClusterId = string | undefined;

type Member = { readonly host: string; identify(scope: Scope, silenceMs?: number): Promise<ClusterId> };

export class Membership {
  cluster?: string;
  /** Such a node also serves below OLDEST_LEVEL. */
  hasOlderNode = false;
  #isLevelChecked = false;
  /** The clusters that the current one has replaced. */
  readonly #replaced = new Set<ClusterId>();
  readonly #members: () => Member[];
  /** It outlasts a node's outage, which must not resolve a disagreement. */
  readonly #reported = new Map<Member, string>();
  readonly #verified = new Set<Member>();

  constructor(members: () => Member[]) {
    this.#members = members;
  }

  isVerified(node: Member): boolean {
    return this.#verified.has(node);
  }

  /** A lock of a replaced cluster is lost, so it must go on fencing writes. So must one that may be of this cluster. */
  mayHaveUsed(id: ClusterId): boolean {
    return id === undefined || this.cluster === undefined || id === this.cluster || this.#replaced.has(id);
  }

  /** A proxy may withhold the ID from `identify`, but pass it in other responses. */
  recordResponse(node: Member, id: ClusterId): void {
    if (id && this.isVerified(node)) this.cluster ??= id;
  }

  get needsLevelCheck(): boolean {
    return this.hasOlderNode && !this.#isLevelChecked;
  }

  /** Fails if the cluster's feature level is known to be too low. A level never falls, so one success is final. */
  checkLevel(level: number | undefined): void {
    if (level !== undefined && level < OLDEST_LEVEL) {
      throw new NotSentError(
        "unsupported",
        `the cluster is at feature level ${level}, and this client needs level ${OLDEST_LEVEL}: ` +
          "upgrade all nodes, and run 'kvctl upgrade finish'",
      );
    }
    this.#isLevelChecked = true;
  }

  /** A single endpoint could be a load balancer, so nothing tells a replaced cluster from a second one. */
  checkSoleEndpoint(node: Member): void {
    if (this.#members().length > 1) return;
    throw new NotSentError(
      "mixed_clusters",
      `${node.host} has led to cluster ${this.cluster}, and now leads to another: put only the nodes of one cluster ` +
        "behind that address, or create a new client if the cluster was replaced",
    );
  }

  /** After a failure, another process may have taken the node's address. */
  doubt(node: Member): void {
    this.#verified.delete(node);
  }

  doubtAll(): void {
    this.#verified.clear();
  }

  /** Fails unless the node belongs to the client's cluster. */
  async verify(node: Member, scope: Scope, silenceMs?: number): Promise<void> {
    const started = performance.now();
    const cluster = await node.identify(scope, silenceMs);
    const responses = new Map([[node, cluster]]);

    const needsOthers = this.cluster === undefined || (cluster && cluster !== this.cluster);
    if (needsOthers) {
      const waitMs = OTHER_ENDPOINTS_WAIT_MS + performance.now() - started;
      const others = this.#members().filter((other) => other !== node);
      const limited = new Scope(Math.min(waitMs, scope.leftMs), scope.signal);
      await Promise.allSettled(others.map(async (other) => responses.set(other, await other.identify(limited))));
      if (scope.isOver) throw new NotSentError("unavailable", "the other endpoints have not responded yet", true);
      if (this.cluster === undefined) this.#choose(responses);
      else if (others.length > 0) this.#followReplacement([...responses.values()]);
    }

    for (const [member, id] of responses) {
      if (id === this.cluster || id === undefined) this.#verified.add(member);
      else this.doubt(member);
    }
    if (cluster && cluster !== this.cluster) {
      this.checkSoleEndpoint(node);
      throw new NotSentError("unavailable", `${node.host} belongs to cluster ${cluster}, not ${this.cluster}`, true);
    }
  }

  #choose(responses: Map<Member, ClusterId>): void {
    for (const [member, id] of responses) {
      if (id) this.#reported.set(member, id);
    }
    const hosts = new Map([...this.#reported].map(([member, id]) => [id, member.host]));
    if (hosts.size > 1) {
      const listed = [...hosts].map(([id, host]) => `${host} is in cluster ${id}`).join(", and ");
      throw new NotSentError(
        "mixed_clusters",
        `the endpoints belong to different clusters: ${listed}: list only the nodes of one cluster ` +
          "(a node that is started without --initial-cluster forms a cluster of its own)",
      );
    }
    [this.cluster] = hosts.keys();
  }

  /** A restore replaces a cluster at the same addresses. A minority may merely have inherited some of them. */
  #followReplacement(ids: ClusterId[]): void {
    const hasMajority = (id: ClusterId) => ids.filter((other) => other === id).length > this.#members().length / 2;
    const successor = ids.find((id) => id && hasMajority(id));
    if (!successor || ids.includes(this.cluster)) return;
    this.doubtAll();
    this.#replaced.add(this.cluster);
    this.cluster = successor;
  }
}
