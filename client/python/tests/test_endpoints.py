"""A client stays on one cluster, and sends no token in the clear to another host."""

import os
import socket
import time
from typing import Any
from unittest import mock

import kvd
from mock_node import MockCase, MockNode, Request, Response, failure

FOUND = Response({"key": "k", "text": "", "mod_revision": 1, "create_revision": 1, "version": 1, "lease": "0"})


class TestFeatureLevel(MockCase):
    def older_node(self) -> MockNode:
        """Returns a node that does not enforce the oldest level itself, and responds with self.status."""
        node = MockNode(self, lambda request: self.status if request.path == "cluster" else FOUND)
        node.liveness = Response({}, headers={"Kvd-Cluster": "c", "Kvd-Node": "n1"})
        return node

    def test_a_low_level_gets_no_request_until_the_upgrade_is_finalized(self) -> None:
        node = self.older_node()
        client = self.connect(node)
        self.status = Response({"feature_level": 8})
        self.assert_fails("unsupported", client.put, "k", "")
        self.assertRaisesRegex(kvd.Error, "level 8.*kvctl upgrade finish", self.call, client.get, "k")
        self.assertEqual(node.paths(), ["cluster"] * 2)

        self.status = Response({"feature_level": 9})
        for _ in range(2):
            self.call(client.get, "k")
        self.assertEqual(node.paths().count("cluster"), 3)

    def test_the_view_permission_is_not_required(self) -> None:
        node = self.older_node()
        client = self.connect(node)
        self.status = failure(403, "denied")
        for _ in range(2):
            self.call(client.get, "k")
        self.assertEqual(node.paths().count("cluster"), 1)

    def test_a_current_node_is_not_queried(self) -> None:
        node = MockNode(self, lambda _: FOUND)
        node.liveness = Response({}, headers={"Kvd-Cluster": "c", "Kvd-Node": "n1", "Kvd-Feature-Level": "10"})
        self.call(self.connect(node).get, "k")
        self.assertNotIn("cluster", node.paths())

    def setUp(self) -> None:
        super().setUp()
        # On a busy host, the client would give up on the status.
        patch = mock.patch("kvd._transport._LEVEL_WAIT", kvd.RETRY_TIMEOUT)
        patch.start()
        self.addCleanup(patch.stop)


class TestClusters(MockCase):
    def node(self, cluster: str, checks_header: bool = True) -> MockNode:
        """A proxy may drop the header in which a request names its cluster."""
        def serve(request: Request) -> Response | None:
            if node.liveness is None:
                return None
            if checks_header and request.headers.get("Kvd-Cluster") not in (None, node.cluster):
                return failure(421, "other_cluster")
            served.append(node)
            return FOUND

        served = self.served
        node = MockNode(self, serve)
        node.join(cluster)
        return node

    def setUp(self) -> None:
        super().setUp()
        self.served: list[MockNode] = []

    def get(self, client: Any) -> MockNode:
        self.call(client.get, "k")
        return self.served.pop()

    def test_different_clusters_are_refused_until_they_agree(self) -> None:
        a, b = self.node("a"), self.node("b")
        client = self.connect(a, b)
        self.assert_fails("mixed_clusters", client.lock, "l", 10)
        b.liveness = None
        self.assert_fails("mixed_clusters", client.get, "k")
        self.assertEqual(a.requests + b.requests, [])
        b.join("a")
        self.assertIs(self.get(client), a)

    def test_an_endpoint_that_was_down_is_checked_before_its_use(self) -> None:
        a, late, b = self.node("a"), self.node("other", checks_header=False), self.node("a")
        late.liveness = None
        client = self.connect(a, late, b, timeout=2)
        self.assertIs(self.get(client), a)
        late.join("other")
        a.liveness = None
        self.assertIs(self.get(client), b)
        b.liveness = None
        self.assert_fails("unavailable", client.get, "k")
        self.assertEqual(late.requests, [])

    def test_nodes_that_have_not_joined_are_checked_again(self) -> None:
        a, b = self.node(""), self.node("")
        client = self.connect(a, b)
        self.get(client)
        a.join("a")
        b.join("b")
        self.assert_fails("mixed_clusters", client.get, "k")

    def test_only_a_whole_new_cluster_replaces_the_old_one(self) -> None:
        a, b, c = nodes = [self.node("old") for _ in range(3)]
        client = self.connect(*nodes)
        self.assertIs(self.get(client), a)
        a.join("new")
        b.join("new")
        self.assertIs(self.get(client), c)
        c.join("new")
        self.get(client)

    def test_one_endpoint_keeps_its_first_cluster(self) -> None:
        node = self.node("first")
        client = self.connect(node)
        self.get(client)
        node.join("second")
        self.assert_fails("mixed_clusters", client.get, "k")
        self.assert_fails("mixed_clusters", client.put, "k", "")
        self.assert_fails("mixed_clusters", self.collect, client.watch("k", 1))
        self.assertEqual(self.served, [])
        node.join("first")
        self.get(client)

    def test_one_endpoint_outlasts_a_node_that_has_not_joined(self) -> None:
        responses = [FOUND, failure(421, "other_cluster"), FOUND]
        node = MockNode(self, lambda _: responses.pop(0))
        node.join("a")
        client = self.connect(node)
        self.assertEqual([self.call(client.get, "k").key for _ in range(2)], ["k", "k"])

    def test_a_hung_endpoint_delays_only_the_first_call(self) -> None:
        with socket.create_server(("127.0.0.1", 0)) as hung:
            node = self.node("a")
            client = self.new_client([node.url, f"http://127.0.0.1:{hung.getsockname()[1]}"], randomize=False)
            started = time.monotonic()
            for _ in range(50):
                self.get(client)
            self.assertLess(time.monotonic() - started, 20)


class TestTokens(MockCase):
    def setUp(self) -> None:
        super().setUp()
        self.node = MockNode(self, lambda _: FOUND)

    def tokens(self) -> list[str | None]:
        return [request.headers.get("Authorization") for request in self.node.requests]

    def test_another_host_gets_a_token_only_if_allowed(self) -> None:
        with mock.patch.object(socket.socket, "getpeername", lambda _: ("192.0.2.1", 7402)):
            self.assert_fails("token_in_clear", self.connect(self.node, token="secret").get, "k")
            self.assert_fails("token_in_clear", self.connect(self.node, self.node, token="secret").put, "k", "")
            self.call(self.connect(self.node).get, "k")
            self.call(self.connect(self.node, token="meshed", allow_token_in_clear=True).get, "k")
        self.assertEqual(self.tokens(), [None, "Bearer meshed"])

    def test_neither_a_proxy_nor_a_redirect_gets_the_token(self) -> None:
        redirecting = MockNode(self, lambda _: Response({}, 307, {"Location": self.node.url + "/v1/keys/k"}))
        with mock.patch.dict(os.environ, {"http_proxy": self.node.url, "no_proxy": ""}):
            self.assert_fails("http", self.connect(redirecting, token="secret").get, "k")
        self.assertEqual((len(redirecting.requests), self.tokens()), (1, []))


class TestAsyncClusters(TestClusters):
    new_client = kvd.AsyncClient


class TestAsyncTokens(TestTokens):
    new_client = kvd.AsyncClient


class TestAsyncFeatureLevel(TestFeatureLevel):
    new_client = kvd.AsyncClient
