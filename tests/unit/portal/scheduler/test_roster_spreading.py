"""The steps by which a restarted worker leaves its host."""

from dataclasses import replace

import pytest

from clusterkit.portal.scheduler.placement import stopped_for_restart
from clusterkit.portal.scheduler.records import AgentHost, Worker
from clusterkit.portal.scheduler.roster import Roster
from clusterkit.portal.scheduler.tasks import Task

LEAVING = Worker("nap", "one", done=True, restart=True, spread=True)
HOST = AgentHost("run")


def test_the_records_keep_their_flags():
    assert (Worker.read(LEAVING.pack()), AgentHost.read(HOST.pack())) == (LEAVING, HOST)
    assert not Worker.read(replace(LEAVING, restart=False).pack()).spread


def test_only_its_own_agent_gives_a_worker_up_and_only_after_its_exit():
    roster, records = Roster("one", {"nap": Task(("nap",))}), {"w": LEAVING}
    assert roster.step(0, {"w": Worker("nap", "one", "run")}, "run").start
    assert not roster.records_to_write(records, "run")
    roster.started("w", 0)
    assert roster.step(1, records, "run").signals
    assert not roster.records_to_write(records, "run")
    roster.ended("w", 2, -15)
    roster.step(2, records, "run")
    assert roster.records_to_write(records, "run") == {"w": Worker("nap", done=True, restart=True)}
    assert not roster.records_to_write({"w": replace(LEAVING, spread=False)}, "run")
    assert not Roster("two", roster.tasks).records_to_write(records, "run")


def test_a_transfer_waits_only_for_a_running_agent_to_give_the_worker_up():
    assert stopped_for_restart({"w": LEAVING}, {"one": HOST}) == []
    assert stopped_for_restart({"w": LEAVING}, {}) == ["w"]


@pytest.mark.stored
def test_stored_records_with_spread_are_read():
    assert Worker.read('{"task":"nap","host":"one","done":true,"restart":true,"spread":true}') == LEAVING
    assert AgentHost.read('{"agent":"run","tasks":[],"cores":1,"can_spread":true,"workers":{}}') == HOST


@pytest.mark.stored
def test_the_stored_form_of_a_stopping_host():
    text = '{"agent":"run","tasks":[],"cores":1,"can_spread":true,"withdrawn":["nap"],"workers":{}}'
    host = AgentHost("run", withdrawn=frozenset({"nap"}))
    assert (AgentHost.read(text), host.pack()) == (host, text)
    assert AgentHost.read(text.replace('["nap"]', "7")) == AgentHost("run")
