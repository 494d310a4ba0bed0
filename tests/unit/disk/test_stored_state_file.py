"""The file of a state directory, as it is stored in format 1. Never regenerate the sample."""

import shutil
from pathlib import Path

import pytest

from clusterkit.core.disk.state_file import Saved, StateFile

SAMPLE = Path(__file__).parent / "samples" / "state_1.sqlite"
INCARNATION = 794_354_201_395_200_002


@pytest.mark.stored
def test_a_directory_of_format_1_keeps_its_ring_and_its_incarnation(tmp_path: Path) -> None:
    shutil.copy(SAMPLE, tmp_path / "clusterkit.sqlite")
    with StateFile.open(tmp_path, "a") as state:
        assert state.saved == Saved("demo", INCARNATION, b"members")
        assert state.begin(0, 0) > INCARNATION
