"""The program keeps the sockets of a new child until its nursery has them, and no longer."""

import asyncio
import os
import socket
from contextlib import ExitStack

import pytest

from clusterkit.base.system.forks import open_descriptors
from clusterkit.core.processes.nursery import Nursery
from tests.conftest import eventually

WAIT = 30.0


@pytest.fixture
async def pair():
    """Return a nursery whose process is played by the test, and the socket on which that gets its requests."""
    ours, theirs = socket.socketpair()
    with ours, theirs:
        nursery = Nursery(ours, 0, lambda: True)
        yield nursery, theirs
        await nursery.wait()


@pytest.fixture
def sent(monkeypatch):
    """Return a function that says which of the sent sockets are still open under their numbers."""
    statuses = {}

    def send_fds(sock, buffers, fds, plain=socket.send_fds):
        statuses.update({descriptor: os.fstat(descriptor) for descriptor in fds[:2]})
        return plain(sock, buffers, fds)

    def is_kept(descriptor):
        try:
            return os.path.samestat(os.fstat(descriptor), statuses[descriptor])
        except OSError:
            return False

    monkeypatch.setattr(socket, "send_fds", send_fds)
    return lambda: [is_kept(descriptor) for descriptor in statuses]


async def test_the_copies_stay_until_the_nursery_closes_the_receipt(pair, sent):
    nursery, requests = pair
    child = nursery.start()
    with child.channel, child.control, child.sent, ExitStack() as received:
        await asyncio.sleep(0.05)
        assert sent() == [True, True]
        _, (channel, control, receipt), *_ = socket.recv_fds(requests, 1, 3)
        received.callback(os.close, channel)
        received.callback(os.close, control)
        os.close(receipt)
        await eventually(lambda: sent() == [False, False], WAIT)
        child.channel.sendall(b"order")
        assert os.read(channel, 5) == b"order"


async def test_a_child_ends_if_the_nursery_dies_before_it_has_read_the_request(pair, sent):
    nursery, requests = pair
    child = nursery.start()
    with child.channel, child.control, child.sent:
        requests.close()
        assert await asyncio.wait_for(child.kill(), WAIT) is None
        assert sent() == [False, False]


async def test_a_failed_start_leaves_no_descriptor(pair):
    nursery, requests = pair
    requests.close()
    before = len(open_descriptors())
    with pytest.raises(ConnectionError) as _kept:  # its traceback keeps the garbage collector from helping
        nursery.start()
    assert len(open_descriptors()) == before


async def test_a_fork_does_not_keep_the_copies(pair, sent):
    child = pair[0].start()
    with child.channel, child.control, child.sent:
        if not (pid := os.fork()):
            os._exit(sum(sent()))
        assert os.waitpid(pid, 0)[1] == 0
