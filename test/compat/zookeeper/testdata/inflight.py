"""Checks that calls of one client take effect in the order sent, even if it does not wait for replies.

usage: inflight.py HOST:PORT
"""
import sys
import time

from kazoo.client import KazooClient
from kazoo.exceptions import NoAuthError
from kazoo.security import make_digest_acl

ROUNDS = 50
address = sys.argv[1]
client = KazooClient(hosts=address)
client.start()
root = "/inflight"
client.create(root)
client.create(root + "/other")

late_reads = missing_events = refused_writes = 0
for n in range(ROUNDS):
    path = "%s/%d" % (root, n)
    events = []
    client.set_async(root + "/other", b"")  # delays the next call
    exists = client.exists_async(path, watch=events.append)
    client.create_async(path, b"1").get()
    late_reads += exists.get() is not None
    deadline = time.time() + 10  # Kazoo calls watchers in a thread of its own
    while not events and time.time() < deadline:
        time.sleep(0.001)
    missing_events += not events

    client.set_async(root + "/other", b"")
    value = client.get_async(path)
    client.set_async(path, b"2").get()
    late_reads += value.get()[0] != b"1"

    # When Java's client reconnects, it sends its login together with the next call.
    client.create(path + "/secret", acl=[make_digest_acl("user", "password", all=True)])
    other = KazooClient(hosts=address)
    other.start()
    other.add_auth_async("digest", "user:password")
    try:
        other.set_async(path + "/secret", b"").get()
    except NoAuthError:
        refused_writes += 1
    other.stop()
    other.close()
client.stop()
print("%d rounds: %d reads returned a later write, %d watches got no event, %d writes were refused after a login"
      % (ROUNDS, late_reads, missing_events, refused_writes))
sys.exit(late_reads + missing_events + refused_writes > 0)
