import kvd


def create_session(client: kvd.Client, key: str, data: str, ttl: float) -> None:
    client.put(key, data, ttl)


def load_session(client: kvd.Client, key: str, ttl: float) -> str | None:
    """Returns None if the session has expired."""
    session = client.get(key)
    if session is None:
        return None
    # Each renewal copies the value, so renew only after half the TTL.
    if (session.expires_in or 0) < ttl / 2 and client.set_ttl(key, ttl) is None:
        return None
    return session.text


def update_session(client: kvd.Client, key: str, data: str) -> bool:
    """Returns False if the session has expired. A put would recreate it without a TTL."""
    return client.replace(key, data, keep_ttl=True) is not None
