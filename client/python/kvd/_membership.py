"""Keeps a client on one cluster. Two clusters would grant the same lock twice."""

from collections import Counter
from collections.abc import Sequence

from ._errors import _NotSent, _Refused

_CLUSTER_HEADER = "Kvd-Cluster"
_OLDEST_LEVEL = 9  # the lowest feature level of a cluster that the client supports


class _Membership:
    """What the endpoints have reported as their cluster ID.

    A node that has not joined a cluster reports "". The ID is None if a node or a proxy withholds it.
    """

    def __init__(self, addresses: Sequence[str]) -> None:
        self._addresses = addresses
        self._reported: dict[int, str] = {}  # outlasts a node's outage, which must not resolve a disagreement
        self._verified: set[int] = set()
        self._replaced: frozenset[str] = frozenset()  # the clusters that the client has used before
        self.cluster: str | None = None
        self.has_older_node = False  # such a node also serves below _OLDEST_LEVEL
        self.is_level_checked = False

    def may_share_cluster(self, other: "_Membership") -> bool:
        """Errs toward True, so that neither a withheld ID nor a restore removes a fence."""
        if self.cluster is None or other.cluster is None:
            return True
        return not (self._replaced | {self.cluster}).isdisjoint(other._replaced | {other.cluster})

    def is_verified(self, node: int) -> bool:
        return node in self._verified

    def doubt(self, node: int) -> None:
        """After a failure, another process may have taken the node's address.

        A lone endpoint is spared the probe, because there is no other to choose, and each request names the cluster.
        """
        if len(self._addresses) > 1:
            self._verified.discard(node)

    def doubt_all(self) -> None:
        self._verified.clear()

    def admit(self, node: int, cluster: str | None) -> bool:
        """Reports whether a node may be used. If not, the other endpoints have to be compared with it."""
        if self.cluster is None or (cluster and cluster != self.cluster):
            return False
        self._verify({node: cluster})
        return True

    def check_level(self, level: int | None) -> None:
        """Fails if the cluster's feature level is known to be too low. A level never falls, so one success is final."""
        if level is not None and level < _OLDEST_LEVEL:
            raise _Refused(
                "unsupported",
                f"the cluster is at feature level {level}, and this client needs level {_OLDEST_LEVEL}: "
                "upgrade all nodes, and run 'kvctl upgrade finish'",
            )
        self.is_level_checked = True

    def compare(self, node: int, responses: dict[int, str | None]) -> None:
        """Chooses the cluster from the responses of all reachable endpoints, and fails unless node belongs to it."""
        clusters = {other: cluster for other, cluster in responses.items() if cluster}
        if self.cluster is None:
            self._choose(clusters)
        elif clusters and self.cluster not in clusters.values():
            # A restore replaces a cluster at the same addresses. A minority may merely have inherited some of them.
            successor, count = Counter(clusters.values()).most_common(1)[0]
            if len(self._addresses) == 1:  # it may be a load balancer, behind which both clusters take turns
                raise _Refused(
                    "mixed_clusters",
                    f"{self._addresses[0]} has led to cluster {self.cluster}, and now leads to {successor}: put only "
                    "one cluster behind an address, or create a new client if the cluster was replaced",
                )
            if count > len(self._addresses) / 2:
                self.doubt_all()
                self._replaced |= {self.cluster}
                self.cluster = successor

        self._verify(responses)
        if clusters.get(node, self.cluster) != self.cluster:
            cause = f"{self._addresses[node]} belongs to cluster {clusters[node]}, not {self.cluster}"
            raise _NotSent("unavailable", cause, True)

    def _choose(self, clusters: dict[int, str]) -> None:
        self._reported.update(clusters)
        members = {cluster: self._addresses[node] for node, cluster in sorted(self._reported.copy().items())}
        if len(members) > 1:
            listed = ", and ".join(f"{address} is in cluster {cluster}" for cluster, address in members.items())
            raise _Refused(
                "mixed_clusters",
                f"the endpoints belong to different clusters: {listed}: list only the nodes of one cluster "
                "(a node that is started without --initial-cluster forms a cluster of its own)",
            )
        self.cluster = self.cluster or next(iter(members), None)

    def _verify(self, responses: dict[int, str | None]) -> None:
        for node, cluster in responses.items():
            if cluster in (self.cluster, None):
                self._verified.add(node)
            else:
                self.doubt(node)
