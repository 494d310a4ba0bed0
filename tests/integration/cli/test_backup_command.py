"""`clusterkit store export`, `import` and `list`, against nodes in processes of their own."""

import json
import subprocess
from pathlib import Path

import pytest

from tests.integration.cli.test_cli import COMMAND, Started, environment
from tests.integration.cli.test_cli_commands import piped, shown

SAMPLE = Path(__file__).parents[2] / "unit" / "store" / "samples" / "archive_1.ckb"


@pytest.fixture
def ports(tmp_path):
    """The ports of two nodes, each in a ring of its own."""
    nodes = [Started(tmp_path, name, ring=name, CLUSTERKIT_LOCAL_DIR=str(tmp_path / name)) for name in ("one", "two")]
    try:
        for node in nodes:
            node.says("look: clusterkit")
        yield [node.port for node in nodes]
    finally:
        for node in nodes:
            node.end()


def store(port, *arguments):
    return json.loads(piped("-p", port, "-t", "60", "store", *arguments, within=120).out)


def test_a_backup_moves_to_another_ring_through_files_and_pipes(ports, tmp_path):
    one, two = ports
    assert store(one, "list")["data"] == {"stores": []}
    assert store(one, "import", SAMPLE)["data"]["jobs"] == 1
    store(one, "put", "orders", "7", '{"plums": 1}')
    screen = shown("-p", one, "-t", "60", "store", "export", tmp_path / "backup.gz", within=120)
    assert screen.code == 0
    assert "exporting" in screen.out
    assert "1 fence and 1 once record" in screen.out
    assert (tmp_path / "backup.gz").stat().st_mode & 0o777 == 0o600

    (tmp_path / "cut.gz").write_bytes((tmp_path / "backup.gz").read_bytes()[:-9])
    assert store(two, "import", tmp_path / "cut.gz")["error"]["code"] == "archive"
    assert store(two, "import", tmp_path / "backup.gz", "--copies", "5")["error"]["code"] == "usage"
    assert store(one, "export", tmp_path / "no" / "folder")["error"]["code"] == "archive"
    assert store(two, "list")["data"] == {"stores": []}

    def through_pipe(port, command, data):
        words = [*COMMAND, "-p", str(port), "-t", "60", "store", command, "-"]
        return subprocess.run(words, env=environment(), input=data, capture_output=True, check=True, timeout=120).stdout

    through_pipe(two, "import", through_pipe(one, "export", b""))
    assert store(two, "list") == store(one, "list")
    assert store(two, "get", "orders", "7")["data"]["value"] == {"plums": 1}
    assert store(two, "import", tmp_path / "backup.gz", "--keep-existing")["data"]["kept"] >= 1


def test_an_empty_ring_replaces_a_backup_only_on_request(ports, tmp_path):
    (backup := tmp_path / "backup").write_bytes(SAMPLE.read_bytes())
    assert store(ports[0], "export", backup)["error"]["code"] == "archive"
    assert backup.read_bytes() == SAMPLE.read_bytes()
    assert store(ports[0], "export", backup, "--allow-empty")["data"]["keys"] == 0
