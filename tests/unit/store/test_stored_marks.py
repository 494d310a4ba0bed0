"""Samples of the small records that are stored next to the data."""

import pytest

from clusterkit.base.version import RELEASE
from clusterkit.services.store.replication.file_changes import is_continued, note_leave
from clusterkit.services.store.sql.records import Record

MEMBER = (
    b'{"ring":"shop","name":"shop-web-1","incarnation":7,"address":"10.0.0.1:7022","slot":"s","network":"n","system":"y",'
    b'"pid":41,"database":"d","device":0,"is_joining":false,"follows_copies":true}'
)


@pytest.mark.stored
def test_the_stored_record_of_a_member_is_read_with_or_without_follows_copies():
    record = Record("shop", "shop-web-1", 7, "10.0.0.1:7022", "s", "n", "y", 41, "d")
    assert Record.unpack(MEMBER) == Record.unpack(MEMBER.replace(b',"follows_copies":true', b"")) == record
    assert Record.unpack(record.pack()) == record
    assert b'"follows_copies":true' in record.pack()


@pytest.mark.stored
def test_the_stored_record_of_a_member_has_its_release():
    stored = MEMBER.replace(b'"follows_copies"', b'"release":"0.13","follows_copies"')
    record = Record("shop", "shop-web-1", 7, "10.0.0.1:7022", "s", "n", "y", 41, "d", release="0.13")
    assert Record.unpack(stored) == Record.unpack(record.pack()) == record
    assert Record.of_this_process("shop", "shop-1", "").release == RELEASE


@pytest.mark.stored
def test_the_note_of_a_leave_names_the_replica(tmp_path):
    (tmp_path / "store.left").write_bytes(b"5f3bf0ed")
    assert (is_continued(tmp_path, "5f3bf0ed"), is_continued(tmp_path, "344e56d4")) == (True, False)
    note_leave(tmp_path, "344e56d4", is_continued=True)
    assert (tmp_path / "store.left").read_bytes() == b"344e56d4"
