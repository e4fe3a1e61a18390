"""A plugin for pytest that runs Kazoo's own tests on kvd.

Kazoo's tests start and stop the servers of a ZooKeeper cluster. This plugin gives them nodes of kvd, which the Go test
in clients_test.go starts and stops. ADDRESSES are those of the nodes, and CONTROL is the URL of the Go test.
"""
import logging
import os
import urllib.request

import kazoo.testing.harness as harness


class Server:
    def __init__(self, number, address):
        self.number = number
        self.address = self.secure_address = address
        self.client_port = int(address.rsplit(":", 1)[1])
        self.running = True

    def control(self, action):
        urllib.request.urlopen("%s/%s/%d" % (os.environ["CONTROL"], action, self.number), b"").close()
        self.running = action == "start"

    def run(self):
        if not self.running:
            self.control("start")

    def stop(self):
        if self.running:
            self.control("stop")

    def get_logs(self, num_lines=100):
        return []


class Cluster(list):
    def start(self):
        for server in self:
            server.run()

    def stop(self):
        for server in self:
            server.stop()

    def get_logs(self):
        return []


cluster = Cluster(Server(number, address) for number, address in enumerate(os.environ["ADDRESSES"].split(",")))
harness.get_global_cluster = lambda: cluster


def pytest_unconfigure():
    logging.disable()  # some tests leave clients behind, which lose their sessions while the process ends
