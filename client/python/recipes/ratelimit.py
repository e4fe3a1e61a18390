import kvd


def count_request(client: kvd.Client, key: str, window: float) -> int:
    """Returns the number of requests in the current window. Reject the request if that exceeds your limit."""
    return client.increment(key, ensure_ttl=window)
