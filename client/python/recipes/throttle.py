import threading
from collections.abc import Callable

import kvd


def throttle(client: kvd.Client, key: str, limit: int, window: float) -> None:
    """Raises Snooze if limit jobs have started in the current window."""
    count = client.increment(key, ensure_ttl=window)
    if count > limit:
        raise kvd.Snooze((count - 1) // limit * window)


def send_emails(client: kvd.Client, stop: threading.Event, send: Callable[[str], None]) -> None:
    """Calls send for at most three jobs per second, however many workers run."""

    def handle(job: kvd.Job) -> None:
        throttle(client, "app/rate/emails", limit=3, window=1)
        send(job.text)

    client.work("emails", handle, stop=stop)
