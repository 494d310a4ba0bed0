"""The events that the page shows. They come from the connected member, and continue across a change of member."""

from collections import deque

from clusterkit.dashboard.connection import Connection, Fields

_MAX_EVENTS = 200
_SAME_TIME = 2.0  # seconds within which two members' reports are taken to be about the same event


class Events:
    """The latest events that are worth showing."""

    def __init__(self) -> None:
        self._kept: deque[Fields] = deque(maxlen=_MAX_EVENTS)
        self._member, self._cursor = "", 0
        self._earlier: list[Fields] = []  # the events that were kept when the member changed

    async def read(self, connection: Connection) -> list[Fields]:
        """Fetch the new events, and return all, newest first."""
        if self._member != connection.name:
            self._member, self._cursor, self._earlier = connection.name, 0, list(self._kept)
        while True:
            position = self._member, self._cursor
            page = await connection.call("events", self._cursor, 0.0)
            if not page["events"] or position != (connection.name, self._cursor):  # another view was faster
                return list(reversed(self._kept))
            self._cursor = page["cursor"]
            for event in page["events"]:
                if not self._is_repeated(event) and self._is_news(event):
                    self._kept.append(event)

    def _is_repeated(self, event: Fields) -> bool:
        """Return whether the log of an earlier member has covered this event."""
        if not self._earlier or event["at"] > self._earlier[-1]["at"] + _SAME_TIME:
            return False
        return event["at"] <= self._earlier[-1]["at"] or any(
            (old["type"], old["node"]) == (event["type"], event["node"]) and event["at"] < old["at"] + _SAME_TIME
            for old in self._earlier
        )

    def _is_news(self, event: Fields) -> bool:
        """Leave out that a new member is up, and the updates of its metadata, which every store and class causes."""
        if event["type"] not in ("MemberUp", "MemberUpdated"):
            return True
        before = next((old for old in reversed(self._kept) if old["node"] == event["node"] and "ready" in old), None)
        if event["type"] == "MemberUp":
            return before is None or before["type"] != "MemberJoined"
        if before is None:
            return not event["ready"]
        return bool((before["ready"], before["weight"]) != (event["ready"], event["weight"]))
