"""The voter file: what survives a restart, and what is transferred to another voter."""

import shutil
from pathlib import Path

import pytest

from clusterkit.errors import StateError
from clusterkit.services.locks import voter_file
from clusterkit.services.locks.registers import Versioned
from clusterkit.services.locks.voter_file import VoterFile
from clusterkit.services.locks.voting import Ballot, Slot
from clusterkit.services.store.protocol.lineage import Lineage, Run

SAMPLE = Path(__file__).parent / "samples" / "locks-voter-1.sqlite"
FREE = Versioned(0, None)


def test_promises_and_states_survive_a_restart(tmp_path: Path) -> None:
    first = VoterFile.open(tmp_path, "5a")
    assert first.answer("promise", "x", Ballot(0, 1, "a"), FREE) == (True, Slot(Ballot(0, 1, "a")))
    agrees, slot = first.answer("accept", "x", Ballot(0, 1, "a"), Versioned(1, b"one"))
    assert agrees
    first.enter(1, {"a": "5a"})
    first.close()
    first.close()
    second = VoterFile.open(tmp_path, "another")
    assert (second.id, second.opened, second.epoch, second.files) == ("5a", first.opened + 1, 1, {"a": "5a"})
    assert second.answer("peek", "x", Ballot(), FREE)[1].seen == slot.seen
    assert second.answer("promise", "x", Ballot(0, 9, "a"), FREE) == (False, slot._replace(promised=Ballot(1)))
    second.close()
    with pytest.raises(StateError, match="is closed"):
        second.keys("", 9)


def test_registers_with_a_value_are_listed(tmp_path: Path) -> None:
    file = VoterFile.open(tmp_path, "5a")
    for key, value in {"a/1": b"", "a/2": None, "b/1": b"", "a/3": b""}.items():
        file.answer("accept", key, Ballot(1, 1, "a"), Versioned(1, value))
    assert (file.keys("a/", 9), file.keys("a/", 1)) == (["a/1", "a/3"], ["a/1"])
    file.close()


def test_state_transfer_keeps_the_newest_value_of_each_register(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(voter_file, "_PAGE", 300)
    (tmp_path / "old").mkdir()
    (tmp_path / "new").mkdir()
    old, new = VoterFile.open(tmp_path / "old", "1"), VoterFile.open(tmp_path / "new", "2")
    for number in range(5):
        old.answer("accept", f"{number}", Ballot(1, 1, "a"), Versioned(1, b"old"))
    new.answer("accept", "0", Ballot(1, 2, "a"), Versioned(2, b"new"))
    rows = old.rows("")
    while page := old.rows(rows[-1][0]):
        assert len(page) <= 2
        rows += page
    new.enter(2, {"a": "2"}, rows)
    assert [new.answer("peek", f"{number}", Ballot(), FREE)[1].seen.value for number in range(3)] == [
        b"new",
        b"old",
        b"old",
    ]
    old.close()
    new.close()


@pytest.mark.stored
def test_format_1_sample_can_be_read(tmp_path: Path) -> None:
    shutil.copy(SAMPLE, tmp_path / "locks-voter.sqlite")
    file = VoterFile.open(tmp_path, "new")
    assert (file.id, file.epoch, file.files) == ("5a", 1, {"a": "5a", "b": "5b", "c": "5c"})
    assert file.answer("peek", "lock/shop/report", Ballot(), FREE) == (
        True,
        Slot(Ballot(1, 3, "a/1"), Ballot(1, 2, "a/1"), Versioned(4, b"sample")),
    )
    file.close()


def test_a_file_gets_format_2_only_when_it_deletes_a_register(tmp_path: Path) -> None:
    file, ballot = VoterFile.open(tmp_path, "5a"), Ballot(1, 5, "a")
    file.answer_many("accept", ballot, [("free", Versioned(7, None)), ("held", Versioned(9, b"x"))])
    file.forget(["free"], Ballot(1, 4, "a"))
    assert (list(file.free(9)), file._file.check_header()) == (["free"], 1)
    file.forget(["free", "held", "unknown"], ballot)
    assert (file.free(9), file.keys("", 9), file._file.check_header()) == ({}, ["held"], 2)
    file.close()


@pytest.mark.stored
def test_a_deleted_register_keeps_its_version_and_its_promise(tmp_path: Path) -> None:
    shutil.copy(SAMPLE.with_name("locks-voter-2.sqlite"), tmp_path / "locks-voter.sqlite")  # as the last test leaves it
    (tmp_path / "new").mkdir()
    file, admitted = VoterFile.open(tmp_path, "unused"), VoterFile.open(tmp_path / "new", "5b")
    admitted.enter(1, {}, file.rows(""))
    for voter in (file, admitted):
        assert not voter.answer("accept", "free", Ballot(1, 5, "a"), Versioned(6, b"late"))[0]
        assert voter.answer("promise", "free", Ballot(1, 9, "a"), FREE)[1].seen == Versioned(7, None)
        assert voter.answer("peek", "held", Ballot(), FREE)[1].seen == Versioned(9, b"x")
        voter.close()


@pytest.mark.stored
def test_a_sample_with_marks_opens_with_its_lineage(tmp_path: Path) -> None:
    shutil.copy(SAMPLE.with_name("locks-voter-marks.sqlite"), tmp_path / voter_file.FILE)
    file = VoterFile.open(tmp_path, "run3")
    assert file.lineage == Lineage((Run(0, "5a"), Run(1, "run2"), Run(2, "run3")), 2)
    assert file.marks == {"b 5b": (Lineage((Run(0, "5b"),), 7),)}
    assert file.answer("peek", "x", Ballot(), FREE)[1].seen == Versioned(1, b"one")
    file.close()


def test_a_copy_with_as_many_votes_lacks_those_of_its_original(tmp_path: Path) -> None:
    lineages = []
    for name in ("original", "copy"):
        (folder := tmp_path / name).mkdir()
        shutil.copy(SAMPLE, folder / voter_file.FILE)
        file = VoterFile.open(folder, name)
        for _ in range(2):  # a refusal changes nothing, and is not counted
            file.answer("promise", "new", Ballot(9, 1, "a"), FREE)
        lineages.append(file.lineage)
        file.close()
    original, copy = lineages
    assert original.commits == copy.commits == 1
    assert not copy.contains(original)


def test_a_file_that_is_admitted_under_a_new_id_drops_its_own_slots(tmp_path: Path) -> None:
    file = VoterFile.open(tmp_path, "5a")
    file.answer("accept", "deleted since", Ballot(1, 1, "a"), Versioned(1, b"held"))
    file.enter(2, {"a": "5b"}, [], "5b")
    file.close()
    file = VoterFile.open(tmp_path, "unused")
    assert (file.id, file.keys("", 9)) == ("5b", [])
    file.close()
