"""The command ``topics`` of the command server."""

from clusterkit import Node
from clusterkit.cli.commands.topics import show_topics
from clusterkit.core.values.payload import encode
from clusterkit.node.admin.topics import MAX_SUBSCRIBERS, MAX_TOPICS, describe_topics
from tests.conftest import eventually

COOKIE = "the cookie of this test"
LIMIT = 1 << 20


async def test_topics_lists_subscribers_with_unread_and_missed_counts() -> None:
    async with Node("a@127.0.0.1:0", cookie=COOKIE) as a, Node("b@127.0.0.1:0", cookie=COOKIE) as b:
        await a.ring.join("test")
        await b.ring.join("test", [str(a.id)])
        assert describe_topics(a.topic, LIMIT) | {"counters": {}} == {
            "used": False,
            "total": 0,
            "topics": [],
            "counters": {},
            "outbox": 0,
        }
        room = a.topic("room")
        async with b.topic("ro*").subscribe(), room.subscribe(name="ad\x1b[2Ja", limit=2):
            for number in range(5):
                await room.publish(number)
            await eventually(lambda: len(room.subscribers()) == 2)
            found = describe_topics(a.topic, LIMIT)
            assert found["topics"] == [
                {
                    "topic": "room",
                    "count": 1,
                    "subscribers": [{"name": "ad\x1b[2Ja", "node": "a", "number": 2, "unread": 2, "missed": 3}],
                },
                {
                    "topic": "ro*",
                    "count": 1,
                    "subscribers": [{"name": None, "node": "b", "number": 2, "unread": None, "missed": None}],
                },
            ]
            assert [each["topic"] for each in describe_topics(a.topic, LIMIT, "rope")["topics"]] == ["ro*"]
            assert "\x1b" not in show_topics({"node": "a"} | found)


async def test_the_topics_reply_is_bounded_in_size() -> None:
    async with Node("a@127.0.0.1:0", cookie=COOKIE) as node:
        topics = node.topic
        topics("room")
        for number in range(20_000):
            topics.interest.add("b", f"topic {number} {'x' * 900 * (number % 2)}", 1, None)
        for number in range(2 * MAX_SUBSCRIBERS):
            topics.interest.add("c", "crowded", number, "y" * 1_000)
        found = describe_topics(topics, LIMIT)
        assert (found["total"], 500 < len(found["topics"]) <= MAX_TOPICS) == (20_001, True)
        assert len(encode(found)) < LIMIT * 0.6
        [crowded] = describe_topics(topics, LIMIT, "crowded")["topics"]
        assert (crowded["count"], len(crowded["subscribers"])) == (2 * MAX_SUBSCRIBERS, MAX_SUBSCRIBERS)
        [crowded] = describe_topics(topics, 1 << 14, "crowded")["topics"]
        assert (crowded["count"], crowded["subscribers"]) == (2 * MAX_SUBSCRIBERS, [])
