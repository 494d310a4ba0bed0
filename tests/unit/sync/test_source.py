"""A `NodeSource` follows its member from one event loop to another."""

import asyncio

import pytest

from clusterkit.sync import loop
from clusterkit.sync.source import Moved, NodeSource


class Moving(NodeSource):
    """Its member leaves the background loop for ``later`` while the first call is on its way."""

    opened = None

    def __init__(self, later):
        self._home, self._later = None, later

    @property
    def home(self):
        return self._home

    async def get(self):
        if loop.is_current():
            self._home = self._later
            raise Moved("it has moved")
        return "member"


@pytest.mark.parametrize("is_blocking", [True, False])
async def test_work_runs_once_and_where_the_member_is_now(is_blocking):
    here, runs = asyncio.get_running_loop(), []

    async def work(member):
        runs.append(asyncio.get_running_loop())
        return member

    source = Moving(here)
    assert await (asyncio.to_thread(source.run, work) if is_blocking else source.arun(work)) == "member"
    assert runs == [here]
