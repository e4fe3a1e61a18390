import math
import threading
from collections.abc import Callable

import kvd


def campaign(client: kvd.Client, name: str, stop: threading.Event, lead: Callable[[kvd.HeldLock], None]) -> None:
    """Calls lead whenever this process is elected. Its writes are fenced. It must return after a loss or a stop."""
    while not stop.is_set():
        try:
            with client.with_options(cancel=stop).hold("app/leader", ttl=10, wait=math.inf, owner=name) as held:
                lead(held)
        except kvd.Error as error:
            if error.reason not in ("lock_lost", "fenced", "unavailable", "outcome_unknown", "canceled"):
                raise
            stop.wait(1)


def follow(client: kvd.Client, stop: threading.Event, elected: Callable[[kvd.Contender], None]) -> None:
    for leader in client.with_options(cancel=stop).observe("app/leader"):
        if leader:
            elected(leader)
