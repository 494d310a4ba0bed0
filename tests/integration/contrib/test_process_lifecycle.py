"""The blocking API and the back ends in processes that fork, exit, freeze their time or use gevent."""

import subprocess
import sys
from textwrap import dedent

import pytest

from tests.integration.support.web_servers import TIMEOUT, isolate_group


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Run a program that has a database, and return the words that it prints. It must print no error."""
    isolate_group(tmp_path, monkeypatch)
    monkeypatch.setenv("CLUSTERKIT_DATABASE", f"sqlite:///{tmp_path}/shop.db")

    def run(program):
        command = [sys.executable, "-c", dedent(program)]
        result = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, check=False)
        assert (result.returncode, "Traceback" in result.stderr) == (0, False), result.stderr
        return result.stdout.split()

    return run


# A fork that runs no hooks. After C's own fork(), CPython itself hangs if a thread was waiting for the interpreter.
FORK_FROM_C = """
        import os, sys

        register, muted = os.register_at_fork, []
        os.register_at_fork = lambda **hooks: register(**{when: unless_muted(hook) for when, hook in hooks.items()})

        def unless_muted(hook):
            return lambda: muted or hook()

        import threading
        import clusterkit.sync
        from clusterkit.sync import loop

        node = clusterkit.sync.Node("shop")
        counters = node.store("counters")

        def fork_from_c():
            parked, gate = threading.Event(), threading.Event()

            async def park():
                parked.set()
                gate.wait()

            loop.start(park())
            parked.wait()
            muted.append(True)
            if child := os.fork():
                gate.set()
            muted.clear()
            return child
"""


@pytest.mark.slow
def test_children_and_grandchildren_of_a_fork_without_hooks_open_their_own_nodes(run, monkeypatch):
    monkeypatch.delenv("CLUSTERKIT_DATABASE")
    program = """
        def report():
            print(counters.increment("uses"), node.id.name, flush=True)

        report()
        if not fork_from_c():
            sys.exit()  # it has used nothing, and must not wait for the loop of its parent
        os.wait()
        if not fork_from_c():
            report()
            if not os.fork():
                report()
                sys.exit()
            os.wait()
            sys.exit()
        os.wait()
        report()
    """
    assert run(FORK_FROM_C + program) == ["1", "shop-1", "2", "shop-2", "3", "shop-3", "4", "shop-1"]


@pytest.mark.slow
def test_the_child_of_a_fork_without_hooks_is_refused_the_sqlite_file_that_its_parent_has_open(run):
    program = """
        counters.increment("uses")
        if not fork_from_c():
            try:
                counters.increment("uses")
            except clusterkit.StoreError as error:
                print("forked" in str(error), flush=True)
            sys.exit()
        os.wait()
        print(counters.increment("uses"))
    """
    assert run(FORK_FROM_C + program) == ["True", "2"]


@pytest.mark.parametrize("before", ["pass", "use(); import multiprocessing.util"], ids=["first use", "later use"])
def test_the_node_closes_after_all_atexit_functions(run, before, tmp_path):
    printed = run(f"""
        import atexit

        def use():
            import clusterkit.sync

            node = clusterkit.sync.Node("shop")
            print(node.store("counters").increment("uses"), node.id)

        atexit.register(use)
        {before}
    """)
    assert printed[::2] == (["1"] if before == "pass" else ["1", "2"])
    assert len(set(printed[1::2])) == 1  # the same incarnation
    assert not list((tmp_path / "local" / "shop").glob("[0-9]*"))


@pytest.mark.slow
@pytest.mark.parametrize("database", ["None", "''"], ids=["SQLite", "memory"])
def test_keys_live_in_real_time_while_the_program_freezes_its_own(run, database):
    assert run(f"""
        from freezegun import freeze_time

        with freeze_time("2020-01-01") as frozen:
            import clusterkit.sync

            node = clusterkit.sync.Node("shop", database={database})
            store = node.store("cache")
            with node.lock("report") as lock:
                store.put("long", 1, ttl=3600)
                store.put("short", 1, ttl=0.05)
                frozen.move_to("2090-01-01")
                while store.get("short"):
                    pass
                lock.check()
                print(store.increment("long"))
        print(store.increment("long"))
    """) == ["2", "3"]


def test_gevent_is_refused_every_time(run):
    assert (
        run("""
        import socketio

        import clusterkit.sync
        from clusterkit.contrib.socketio import Manager

        def refused(function, remedy):
            for _ in range(2):
                try:
                    function()
                except clusterkit.UsageError as error:
                    print(remedy in str(error))

        refused(lambda: socketio.Server(client_manager=Manager("shop")), "async_mode='threading'")
        store = clusterkit.sync.Node("shop").store("cache")
        store.put("before", 1)

        from gevent import get_hub, monkey

        get_hub()  # The first hub imports modules. After the patch, gevent deadlocks if two threads do that at once.
        monkey.patch_thread()
        refused(lambda: store.put("after", 1), "worker class")
        server = socketio.Server(client_manager=Manager("shop"), async_mode="threading")
        refused(lambda: server._handle_eio_connect("sid", {}), "worker class")
    """)
        == ["True"] * 6
    )
