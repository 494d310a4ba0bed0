"""Plants that make the product do nothing, without breaking any rule of safety. Each law must notice one of them."""

import asyncio

import pytest

from clusterkit import MailboxFull, NoQuorum
from clusterkit.core.actors.ref import Ref
from clusterkit.core.actors.running import dispatch
from clusterkit.jobs.producing.queue import JobQueue
from clusterkit.jobs.working.worker import Worker
from clusterkit.services.store.store import Store
from clusterkit.services.topics.receiver import BatchReceiver


async def wait_for_ever(*_: object, **__: object) -> None:
    await asyncio.Event().wait()


def no_call_is_handled(plants: pytest.MonkeyPatch) -> None:
    """Let every call expire in its actor's mailbox."""

    async def skip(dispatcher: dispatch.Dispatcher, request: object) -> object:
        dispatcher._nobody_waits(request)  # which notes that the request has left the mailbox
        return dispatch._UNWANTED

    plants.setattr(dispatch.Dispatcher, "call", skip)


def no_cast_is_handled(plants: pytest.MonkeyPatch) -> None:
    plants.setattr(dispatch.Dispatcher, "other", lambda *_: asyncio.sleep(0))


def no_cast_is_accepted(plants: pytest.MonkeyPatch) -> None:
    async def refuse(*_: object, **__: object) -> None:
        await asyncio.sleep(0.01)
        raise MailboxFull("the mailbox is full", executed="no")

    plants.setattr(Ref, "cast", refuse)


def no_write_is_accepted(plants: pytest.MonkeyPatch) -> None:
    """Refuse the writes of programs. Reads, and the stores of the library itself, still work."""

    def refusing(write):
        async def refuse(store: Store, *arguments: object, **options: object) -> object:
            if store.name.startswith("clusterkit."):
                return await write(store, *arguments, **options)
            await asyncio.sleep(0.01)
            raise NoQuorum("no majority answers", executed="no")

        return refuse

    for name in ("put", "delete"):
        plants.setattr(Store, name, refusing(getattr(Store, name)))


def no_job_is_accepted(plants: pytest.MonkeyPatch) -> None:
    async def refuse(*_: object, **__: object) -> None:
        raise NoQuorum("no majority answers", executed="no")

    plants.setattr(JobQueue, "enqueue", refuse)


def no_job_starts(plants: pytest.MonkeyPatch) -> None:
    plants.setattr(Worker, "_fill", wait_for_ever)


def every_batch_arrives_as_a_gap(plants: pytest.MonkeyPatch) -> None:
    """Give subscribers a `Lagged` in place of each message from another node."""

    def report_gaps(receiver: BatchReceiver, _node, batch, _published, answer: list, *_: object) -> None:
        for place, topic in enumerate(batch.message_fields[::4]):
            receiver.subscriptions.put_gap(topic, 1)
            answer.append(place)

    plants.setattr(BatchReceiver, "_take_messages", report_gaps)
