"""A wait reports a node that keeps its request open without a quorum."""

import json
import math
import time

from mock_node import MockCase, MockNode, Request, Response, failure


class TestNoQuorum(MockCase):
    def test_wait_reports_once_and_keeps_its_request(self) -> None:
        def serve(request: Request) -> Response:
            if "enqueue" in request.params:
                return Response({"lock": "l", "token": 1, "lease": "1", "waiting": True}, 202)
            for _ in range(600):
                if len(logs.records) == 1:
                    node.readiness = Response({})
                if len(logs.records) > 1:
                    break
                time.sleep(0.1)
            return Response({"lock": "l", "token": 1, "lease": "1"})

        node = MockNode(self, serve)
        node.readiness = failure(503, "unavailable")
        with self.assertLogs("kvd") as logs:
            self.connect(node).lock("l", 600, math.inf)
        self.assertEqual([record.levelname for record in logs.records], ["WARNING", "INFO"])
        self.assertIn("no node is ready", logs.output[0])
        self.assertEqual(node.paths(), ["locks/l"] * 2)

    def test_watch_reports_once_while_its_revision_stalls(self) -> None:
        progress = b"id: 1\nevent: progress\ndata: {}\n\n"
        kv = {"type": "put", "key": "k", "mod_revision": 2, "create_revision": 2, "version": 1, "lease": None}
        put = f"id: 2\nevent: put\ndata: {json.dumps(kv)}\n\n".encode()
        node = MockNode(self, lambda _: Response(5 * progress + put))
        node.readiness = failure(503, "unavailable")
        with self.assertLogs("kvd") as logs:
            self.assertEqual(next(self.connect(node).watch_revisions("k", 0)).revision, 2)
        self.assertEqual([record.levelname for record in logs.records], ["WARNING", "INFO"])
        self.assertIn("no node is ready", logs.output[0])
