"""Each test of a project may create its application anew, with other settings for its blocking node."""

import gc
from uuid import uuid4

import pytest

from clusterkit import ConfigError, job, sync
from clusterkit.sync import loop
from clusterkit.sync.groups import groups
from clusterkit.testing import IsolatedJobs
from tests.integration.support.web_servers import isolate_group


@job
def export(number: int) -> int:
    return number


@pytest.fixture
def create_app(tmp_path, monkeypatch):
    """Return a factory whose nodes are never garbage collected, as those of a failed test are not."""
    isolate_group(tmp_path, monkeypatch)
    group, nodes = f"g{uuid4().hex[:8]}", []

    def create(name, *, keep=True):
        node = sync.Node(group, database=name and f"sqlite:///{tmp_path}/{name}.db")
        node.jobs.work(export)
        if keep:
            nodes.append(node)
        return node

    yield create
    if (left := groups.by_name.pop(group, None)) is not None:
        loop.run(left.aclose())


def databases(folder):
    return sorted(path.stem for path in folder.glob("*.db"))


@pytest.mark.parametrize("is_inside", [True, False])
def test_each_isolated_test_gives_its_own_settings(create_app, tmp_path, is_inside):
    for number in range(3):
        node = None if is_inside else create_app(f"test{number}")  # as a fixture that comes first
        with IsolatedJobs() as queue:
            (node or create_app(f"test{number}")).jobs.enqueue("export", number)
            assert [info.result for info in queue.run()] == [number]
    assert databases(tmp_path) == []


def test_the_tests_of_a_suite_with_one_queue_give_their_own_settings(create_app):
    with IsolatedJobs(eager=True):
        assert [create_app(name).jobs.enqueue(export, 7).result() for name in "ab"] == [7, 7]
        with pytest.raises(ConfigError, match="database"):
            sync.Node("shop", database="nonsense://")


def test_real_nodes_that_are_closed_alternate_with_isolated_ones(create_app, tmp_path):
    for name in "ab":
        with IsolatedJobs():
            create_app("isolated").jobs.enqueue(export, 1)
        with create_app(name) as node:
            assert node.store("s").get("key") is None
            node.store("s").put("key", name)
    assert databases(tmp_path) == ["a", "b"]


def test_a_node_from_a_test_has_its_own_settings_when_it_is_used_later(create_app, tmp_path):
    with IsolatedJobs():
        first, second = create_app("first"), create_app("second")
    assert second.jobs.enqueue(export, 2).result(60) == 2
    with pytest.raises(ConfigError, match="two different values of database="):
        first.jobs.enqueue(export, 1)
    assert databases(tmp_path) == ["second"]


def test_a_test_leaves_the_settings_of_a_module_to_the_other_users_of_its_group(create_app, tmp_path):
    create_app("module")
    with IsolatedJobs():
        create_app("test")
    create_app(None).store("s").put("key", 1)
    with pytest.raises(ConfigError, match="two different values of database="):
        create_app("other")
    assert databases(tmp_path) == ["module"]


def test_only_an_application_that_still_exists_refuses_other_settings(create_app):
    create_app(None)
    gc.disable()
    try:
        app = [create_app("dropped", keep=False)]
        app.append(app)
        del app
        create_app("closed").close()
        create_app("alive")
    finally:
        gc.enable()
    with pytest.raises(ConfigError, match="two different values of database="):
        create_app("other")
