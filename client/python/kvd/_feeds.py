"""Decides where a worker pops next. docs/internals/queues.md explains the turns among shards."""

import math
from dataclasses import dataclass

# All in seconds.
_MIN_PATIENCE = 0.5  # until a pop is overdue; a shard that is always slower gets twice its latency
_PRESENCE_INTERVAL = 5  # between the searches of a busy worker, without which its queues would seem to have none
_SEARCH_PAUSE = 0.25  # after a search has found only a shard whose pop is in flight


@dataclass(eq=False)
class _Feed:
    """A shard from which a worker gets jobs. A single queue has one, whose pops do the waiting."""

    shard: int = 0
    source: int | None = None  # for a prefix
    is_ready: bool = False  # a pop would probably get jobs
    popping_since: float | None = None
    latency: float = 0  # of its last pop with jobs


class _Feeds:
    """One search finds shards with jobs, and those take turns with all free handlers."""

    def __init__(self, is_set: bool) -> None:
        self._is_set = is_set
        # The one that has gone longest without a pop comes first.
        self._in_turn = [] if is_set else [_Feed(is_ready=True)]
        self._kept: _Feed | None = None  # precedes them all
        self._current: _Feed | None = None  # its pop may fill the free handlers
        self._overdue_at = math.inf  # from then on, another feed can have them
        self._search_due = -math.inf if is_set else math.inf
        self._is_searching = False

    def has_requests(self) -> bool:
        return self._is_searching or any(feed.popping_since is not None for feed in self._in_turn)

    def next_check(self, now: float) -> float:
        search_due = math.inf if self._is_searching else self._search_due
        return min(search_due, self._overdue_at if self._overdue_at > now else math.inf)

    def begin_search(self, now: float) -> bool:
        """Returns whether the caller has to search."""
        if self._is_searching or now < self._search_due:
            return False
        self._is_searching = True
        return True

    def end_search(self, found: tuple[int, int] | None, now: float) -> None:
        """found is a shard and its source."""
        self._is_searching = False
        self._search_due = now
        if found is None:
            return

        shard, source = found
        if not any(feed.shard == shard for feed in self._in_turn):
            self._in_turn.insert(0, _Feed(shard))
        feed = next(feed for feed in self._in_turn if feed.shard == shard)
        if feed.popping_since is None:
            feed.source = source
            feed.is_ready = True
        self._search_due = now + (_PRESENCE_INTERVAL if feed.is_ready else _SEARCH_PAUSE)

    def begin_pop(self, now: float) -> _Feed | None:
        """Returns the feed from which the caller has to pop, if any."""
        feed = self._kept or next((feed for feed in self._in_turn if feed.is_ready), None)
        if feed is None or (self._current and now < self._overdue_at):
            return None
        self._kept = None
        self._in_turn.remove(feed)
        self._in_turn.append(feed)
        feed.is_ready = False
        feed.popping_since = now
        self._current = feed
        if self._is_set:
            self._overdue_at = now + max(_MIN_PATIENCE, 2 * feed.latency)
            self._search_due = min(self._search_due, self._overdue_at)
        return feed

    def end_pop(self, feed: _Feed, has_jobs: bool, has_more: bool, now: float) -> bool:
        """Returns False if the pop has given up its handlers to another feed."""
        if has_jobs and feed.popping_since is not None:
            feed.latency = now - feed.popping_since
        feed.popping_since = None
        feed.is_ready = has_more or not self._is_set
        if self._is_set:
            self._search_due = now
        if feed is not self._current:
            return False
        self._current = None
        self._overdue_at = math.inf
        return True

    def keep_turn(self, feed: _Feed) -> None:
        """Lets the worker return for a suspect that it has given back. Other shards' jobs would make it busy again."""
        self._kept = feed
        feed.is_ready = True
