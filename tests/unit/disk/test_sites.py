"""The file in which a running node publishes its state directory. Nodes of other releases read it."""

from contextlib import closing

import pytest

from clusterkit.core.disk.local_group import LockedFile
from clusterkit.core.disk.sites import Program, Site, SiteFile, Verdict

SAMPLE = (  # of release 0.4.0: a line from before the node had a store, and the current one
    '{"key": "1", "path": "/srv/shop/state", "program": [10, 1, false, "/srv/shop/app.py", "ab"], "stores": []}\n'
    '{"key": "1", "path": "/srv/shop/state", "program": [10, 1, false, "/srv/shop/app.py", "ab"], "stores": ["x"]}\n'
)
TODAY = (
    '{"key": "1", "path": "/srv/shop/state", "program": [10, 1], "stores": [], "knows_stores": true}\n'
    '{"key": "1", "path": "/srv/shop/state", "program": [10, 1], "stores": ["x"], "knows_stores": true}\n'
)
REAL = Site("1", "/srv/shop/state", Program(10, 1), ["x"], knows_stores=True)
STAGING = Site("2", "/srv/staging/state", Program(20, 1), ["y"], knows_stores=True)


@pytest.mark.stored
@pytest.mark.parametrize(("sample", "site"), [(SAMPLE, REAL._replace(knows_stores=False)), (TODAY, REAL)])
def test_the_last_complete_line_of_a_running_node_counts(tmp_path, sample, site):
    with closing(LockedFile(tmp_path / "site-real")), closing(SiteFile(tmp_path, "staging")) as own:
        (tmp_path / "site-real").write_text(sample + '{"key": "1", "pa')
        assert own.enter(STAGING) == Verdict(False, site)
        assert not (tmp_path / "site-staging").exists()


def test_the_file_of_a_process_that_has_ended_is_removed(tmp_path):
    (tmp_path / "site-real").write_text(SAMPLE)
    with closing(SiteFile(tmp_path, "staging")) as own:
        assert own.enter(STAGING) == Verdict(True)
        assert [path.name for path in tmp_path.glob("site-*")] == ["site-staging"]


@pytest.mark.stored
def test_a_node_writes_the_sample(tmp_path):
    with closing(SiteFile(tmp_path, "real")) as own:
        own.enter(REAL._replace(stores=()))
        own.note_stores(["x"])
        assert (tmp_path / "site-real").read_text() == TODAY
