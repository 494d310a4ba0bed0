"""A file is replaced as a whole, or not at all."""

import pytest

from clusterkit.core.disk.replacing import replace_file


@pytest.mark.parametrize("sync", [True, False])
def test_readers_see_the_former_content_until_the_block_ends(tmp_path, sync):
    (path := tmp_path / ("n" * 255)).write_bytes(b"former")
    with replace_file(path, mode=0o600, sync=sync) as file:
        file.write(b"new")
        file.flush()
        assert path.read_bytes() == b"former"
    assert (path.read_bytes(), path.stat().st_mode & 0o777) == (b"new", 0o600)
    assert list(tmp_path.iterdir()) == [path]


def test_an_error_in_the_block_leaves_only_the_former_file(tmp_path):
    (path := tmp_path / "note").write_bytes(b"former")
    with pytest.raises(KeyError), replace_file(path):
        raise KeyError
    assert [(found, found.read_bytes()) for found in tmp_path.iterdir()] == [(path, b"former")]


def test_of_two_writers_the_one_that_ends_last_wins(tmp_path):
    with replace_file(path := tmp_path / "note") as outer, replace_file(path) as inner:
        outer.write(b"outer")
        inner.write(b"the inner one")
    assert path.read_bytes() == b"outer"
