"""The operations of topics."""

import json
import re
from base64 import b64encode
from contextlib import aclosing

from clusterkit import (
    UnsupportedPayload,
    web,
)
from tests.integration.values.matrix.cells import ASYNC_WAYS, TIMEOUT, done, entered, following, operation, raises
from tests.integration.values.matrix.forms import plain, same


@operation
async def topic_publish(cell):
    topic = cell.via.topic(cell.key, type=cell.app.kind)
    async with (
        entered(topic.subscribe(name="reader", meta={"seat": 1}, limit=5)) as messages,
        entered(topic.subscribe()) as own,
    ):
        await done(topic.publish(cell.first, timeout=TIMEOUT, exclude=own))
        topic.publish_nowait(cell.second, exclude=own)
        same([(await following(messages)).value, await following(messages.values())], [cell.first, cell.second])
        await done(topic.publish(cell.second))
        same((await following(own) if cell.way in ASYNC_WAYS else own.get(TIMEOUT)).value, cell.second)


@operation
async def topic_history_of_another_node(cell):
    async with entered(cell.via.topic(cell.app.name, type=cell.app.kind, history=2).subscribe(history=2)) as messages:
        same([(await following(messages)).value for _ in range(2)], [cell.first, cell.second])


@operation
async def topic_untyped(cell):
    async with entered(cell.via.topic(cell.key).subscribe()) as messages:
        await raises(UnsupportedPayload, lambda: cell.via.topic(cell.key, type=cell.app.kind).publish("text"))
        await done(cell.via.topic(cell.key, type=cell.app.kind).publish(cell.second))
        same((await following(messages)).value, plain(cell.second))


@operation(ways=ASYNC_WAYS)
async def topic_event_stream(cell):
    found = []
    async with aclosing(
        web.event_stream(cell.via.topic(cell.app.name, type=cell.app.kind, history=2).subscribe())
    ) as events:
        while len(found) < 2:
            found += re.findall("data: (.*)", await anext(events))
    expected = json.dumps(plain([cell.first, cell.second], http=True), default=lambda raw: b64encode(raw).decode())
    same([json.loads(text) for text in found], json.loads(expected))
