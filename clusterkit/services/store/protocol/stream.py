"""Replication from this member to one follower, for all partitions that it leads. Pure.

One `Append` or `Adopt` is in flight at a time, so changes arrive in order, and whatever is queued meanwhile shares the next
message. A partition joins the stream in three steps, which `clusterkit.services.store.protocol.leader.FollowerState`
tracks:

1. `Prepare` with the leader's own term asks for the follower's last position.
2. If the leader's log does not have that position, the follower reads a snapshot (`Download`). The snapshot is frozen and later
   changes are kept in a backlog, so the transfer ends however busy the partition is.
3. `Adopt` brings the missing changes and the term. From then on every index is queued.

A message costs as much as dozens of changes. So only the streams that a commit needs are *urgent*, and send immediately. The
others *rest*: after a first burst they send one message per `REST`. That also bounds the delay when an urgent follower stalls.
In a large ring, the many members that only follow the catalog rest longer still, so that their messages together are no more
than those of one resting follower. Resting changes only when a message is sent, never what it contains or what its
acknowledgement means.

The urgent followers are those with the shortest recent round trips, so later changes avoid one that has stalled.
Messages and pages are sized for the lowest ``message_limit`` among the members.
"""

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from itertools import islice
from math import inf
from typing import NamedTuple

from clusterkit.base.backoff import Backoff
from clusterkit.core.wire.messages import pack
from clusterkit.services.store.protocol.context import Context
from clusterkit.services.store.protocol.entries import LogPosition, size_of
from clusterkit.services.store.protocol.leader import Leader, Progress, Queued
from clusterkit.services.store.protocol.messages import Adopt, Append, Download, Prepare, Suffix, TermRefusal
from clusterkit.services.store.protocol.placement import CATALOG, SMALL_RING
from clusterkit.services.store.protocol.records import join_rows, records_after
from clusterkit.services.store.protocol.replica import ReplicaStatus

_FIRST_RETRY, _LAST_RETRY = 0.02, 1.0  # seconds
REST = 0.02  # seconds
BURST = 8  # messages that an idle stream sends before it rests
_MAX_PARTS = 64  # in one Prepare or Adopt
_MAX_DOWNLOADS = 16  # at a time
MAX_UNSENT = 128 << 20  # bytes for one follower; above that it must catch up as after a failure


class StreamHooks(NamedTuple):
    """The callbacks through which a stream reports to its leaders."""

    acknowledged: Callable[[Leader], object]
    outvoted: Callable[[Leader, TermRefusal], object]
    met_branch: Callable[[Leader, str, ReplicaStatus], object]


class FollowerStream:
    """The messages to one follower."""

    def __init__(self, context: Context, follower: str, hooks: StreamHooks) -> None:
        self.follower = follower
        self.queue: deque[Queued] = deque()
        self.member = context.view.member_of(follower)
        self.is_urgent = False
        """Whether a commit needs something in the queue."""
        self._round_trip = self._sent_at = 0.0
        self._retry_at = self._rest_until = -inf
        self._context = context
        self._hooks = hooks
        self._all: dict[Progress, None] = {}
        self._unknown: dict[Progress, None] = {}  # waiting for step 1
        self._behind: dict[Progress, LogPosition] = {}  # waiting for step 2 or 3
        self._downloaded: dict[Progress, None] = {}
        self._downloads = 0
        self._max_downloads = _MAX_DOWNLOADS
        self._is_preparing = self._is_sending = self._has_appended = False
        self._delays = Backoff(_FIRST_RETRY, _LAST_RETRY)

    @property
    def latency(self) -> float:
        """The follower's recent round-trip time in seconds, or the age of the message in flight if that is greater."""
        return max(self._round_trip, self._context.now - self._sent_at) if self._is_sending else self._round_trip

    # -- partitions

    def connect(self, leader: Leader, last: LogPosition | None = None) -> None:
        """Start replicating the partition of ``leader`` to the follower.

        ``last`` is the follower's log position, if the follower has just reported a position.
        """
        progress = Progress(leader, self.follower, self.queue)
        self._all[progress] = None
        if last is None:
            self._unknown[progress] = None
        else:
            self._locate(progress, last)

    def _locate(self, progress: Progress, last: LogPosition) -> None:
        progress.locate()
        self._behind[progress] = last

    def disconnect(self, progress: Progress) -> None:
        """Stop replicating a partition. Whatever is queued or in flight for it no longer counts."""
        progress.end()
        for waiting in (self._all, self._unknown, self._behind, self._downloaded):
            waiting.pop(progress, None)

    def reconnect(self, progress: Progress) -> None:
        """Restart the replication of a partition by asking for the follower's position, which is no longer known."""
        if progress.is_active:
            self.disconnect(progress)
            self.connect(progress.leader)

    def close(self) -> None:
        """Stop replicating all partitions."""
        for progress in list(self._all):
            self.disconnect(progress)
        self.queue.clear()

    def drop_excess(self) -> None:
        """Drop the queue and reconnect all partitions, if more than `MAX_UNSENT` bytes wait for the follower.

        This is O(queue), so it is called only now and then.
        """
        if sum(len(record or b"") for _, _, record in self.queue) > MAX_UNSENT:
            self._fail(list(self._all))
            self.queue.clear()

    def _fail(self, failed: Sequence[Progress]) -> None:
        for progress in failed:
            self.reconnect(progress)
        self._retry_at = self._context.now + self._delays.next()

    # -- sending

    def flush(self) -> None:
        """Send what can be sent now. Catching up and appending take turns, so neither starves the other."""
        context = self._context
        if self._retry_at > context.now:
            context.wake_at(self._retry_at)
            return
        if self._unknown and not self._is_preparing:
            self._prepare()
        if not self._is_sending and (self._behind or self._downloaded) and (self._has_appended or not self.queue):
            self._adopt()
        if not self._is_sending and self.queue:
            if self.is_urgent or (due := self._due()) <= context.now:
                self._append()
            else:
                context.wake_at(due)
        if not self._is_sending and (self._behind or self._downloaded):
            self._adopt()

    def _due(self) -> float:
        """Return when the queue is sent if no commit needs it."""
        leader = self.queue[0][0].leader
        if leader.part != CATALOG or len(self._all) > 1 or self.follower in leader.voters:
            return self._rest_until
        return max(self._rest_until, self._sent_at + REST * max(0, len(leader.progress) - SMALL_RING))

    def _prepare(self) -> None:
        batch = list(islice(self._unknown, min(4 * _MAX_PARTS, self._context.max_statuses)))
        for progress in batch:
            del self._unknown[progress]
        self._is_preparing = True
        terms = [(progress.leader.part, progress.leader.term.number) for progress in batch]
        self._context.send(self.follower, Prepare(self._context.me, terms, True), partial(self._prepared, batch))

    def _prepared(self, batch: list[Progress], votes: Sequence[ReplicaStatus | TermRefusal] | None) -> None:
        self._is_preparing = False
        if votes is None:
            self._fail(batch)
        for progress, vote in zip(batch, votes or (), strict=False):
            leader = progress.leader
            if not progress.is_active:
                continue
            if isinstance(vote, TermRefusal):
                self._hooks.outvoted(leader, vote)
            elif vote.is_foreign_to(leader.replica.status):
                self._hooks.met_branch(leader, self.follower, vote)
            elif leader.can_dismiss(self.follower, vote):
                leader.guests.pop(self.follower, None)
                self.disconnect(progress)
            else:
                self._locate(progress, vote.last)
        self.flush()

    def _adopt(self) -> None:
        """Send one `Adopt` for the partitions that can catch up from the log or have finished downloading a snapshot.

        Start a download for each partition that needs a snapshot.
        """
        context, batch, suffixes, size = self._context, list[tuple[Progress, int]](), list[Suffix](), 0

        # A follower that has read a snapshot is at the snapshot's position. `progress.adopt` queues the later changes.
        for progress in self._downloaded:
            leader, snapshot = progress.leader, progress.leader.snapshot
            assert snapshot is not None
            suffixes.append(Suffix(leader.part, leader.term.number, leader.term.branch, snapshot.replica.last, []))
            batch.append((progress, snapshot.index))
            progress.adopt()
        self._downloaded.clear()

        # The others get their missing changes from the log, as many partitions as fit into the message. If the log
        # lacks a follower's position, or its changes would not fit into any message, the follower needs a snapshot.
        for progress, last in list(self._behind.items()):
            leader = progress.leader
            changes = leader.replica.since(last)
            records = records_after(leader.part, last.stamp, changes or (), leader.term, context.now)
            needed = max(len(pack(records)), sum(map(size_of, changes or ())))  # estimates leave room for the rest
            if changes is None or (needed > context.limit and len(changes) > 1):
                self._download(progress)
                continue
            size += needed
            if len(batch) >= _MAX_PARTS or (size > context.limit and batch):
                break
            del self._behind[progress]
            suffixes.append(Suffix(leader.part, leader.term.number, leader.term.branch, last, records))
            batch.append((progress, leader.index))
            progress.adopt()

        if batch:
            self._is_sending, self._has_appended, self._sent_at = True, False, context.now
            self.is_urgent = True  # commits may be waiting for a backlog
            context.send(self.follower, Adopt(context.me, suffixes), partial(self._sent, dict(batch)))

    def _download(self, progress: Progress) -> None:
        """Let the follower read a snapshot, unless it must wait for other transfers."""
        leader, context = progress.leader, self._context
        if leader.snapshot is not None or self._downloads >= self._max_downloads:
            context.wake_at(context.now + REST)
            return
        del self._behind[progress]
        progress.download()
        self._downloads += 1
        context.send(self.follower, Download(leader.part, context.me), partial(self._has_downloaded, progress))

    def _has_downloaded(self, progress: Progress, reply: object) -> None:
        self._downloads -= 1
        # On a narrow link, the pages of many downloads make each other time out.
        self._max_downloads = 1 if reply is None else min(self._max_downloads + 1, _MAX_DOWNLOADS)
        if reply is None:
            self._fail([progress])
        elif progress.is_active:
            self._downloaded[progress] = None
        self.flush()

    def _append(self) -> None:
        context, queue = self._context, self.queue
        indexes: dict[Progress, int] = {}
        confirmed: list[int] = []
        records: list[bytes] = []
        size = 0
        while queue:
            progress, index, record = queue[0]
            if progress.is_active:
                if record is not None:
                    size += len(record)
                    if size > context.limit and records:
                        break
                    records.append(record)
                elif progress not in indexes:  # a change in the same message confirms the leader too
                    confirmed += progress.leader.part, progress.leader.term.number
                indexes[progress] = index
            queue.popleft()
        self.is_urgent = bool(queue)  # with full messages, resting would only let the follower fall behind
        if indexes:
            self._is_sending, self._has_appended, self._sent_at = True, True, context.now
            # A token bucket: each message takes one `REST`, and idle time earns up to `BURST` of them.
            self._rest_until = min(max(self._rest_until, context.now - BURST * REST), context.now) + REST
            request = Append(context.me, join_rows([pack(confirmed), *records]))
            context.send(self.follower, request, partial(self._sent, indexes))

    def _sent(self, indexes: dict[Progress, int], refused: Sequence[int] | None) -> None:
        """Process the follower's reply to an `Adopt` or `Append`, which carried the changes up to ``indexes``.

        ``refused`` lists the partitions that the follower has refused. It is None if the request failed.
        """
        self._is_sending = False
        self._round_trip += (self._context.now - self._sent_at - self._round_trip) / 4  # a moving average
        if refused is None:
            self._fail(list(indexes))
            self.flush()
            return
        self._delays.reset()
        follower = self.follower
        for progress, index in indexes.items():
            leader = progress.leader
            if refused and leader.part in refused:
                self.reconnect(progress)
            elif progress.is_active:
                if leader.acknowledged.get(follower, 0) < leader.config_index:
                    self._context.to_review[leader.part] = None
                progress.acknowledge(index)
                if leader.waiting and leader.waiting[0][0] <= index:
                    self._hooks.acknowledged(leader)
        self.flush()
