"""Paths in the URIs that SQLite is given."""

from contextlib import closing

import pytest

from clusterkit.core.disk.sqlite import connect


@pytest.mark.parametrize("name", ["a b.db", "a?mode=memory&.db", "a#b.db", "a%41.db", "größe.db"])
def test_a_name_is_never_read_as_part_of_the_uri(tmp_path, name):
    with closing(connect(tmp_path / name, "mode=rwc")) as db:
        db.execute("CREATE TABLE item (key)")
    assert [path.name for path in tmp_path.iterdir()] == [name]
