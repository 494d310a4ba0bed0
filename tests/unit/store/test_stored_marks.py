"""Samples of the small records that release 0.4.0 stores next to the data."""

from clusterkit.store.replication.file_changes import is_continued, note_leave
from clusterkit.store.sql.records import Record

MEMBER = (
    b'{"ring":"shop","name":"shop-web-1","incarnation":7,"address":"10.0.0.1:7022","slot":"s","network":"n","system":"y",'
    b'"pid":41,"database":"d","device":0,"is_joining":false,"follows_copies":true}'
)


def test_the_record_of_a_member_says_whether_it_follows_copies_of_its_database():
    record = Record("shop", "shop-web-1", 7, "10.0.0.1:7022", "s", "n", "y", 41, "d", follows_copies=True)
    assert (Record.unpack(MEMBER), record.pack()) == (record, MEMBER)
    assert Record.unpack(MEMBER.replace(b',"follows_copies":true', b"")).follows_copies is False


def test_the_note_of_a_leave_names_the_replica(tmp_path):
    (tmp_path / "store.left").write_bytes(b"5f3bf0ed")
    assert (is_continued(tmp_path, "5f3bf0ed"), is_continued(tmp_path, "344e56d4")) == (True, False)
    note_leave(tmp_path, "344e56d4", is_continued=True)
    assert (tmp_path / "store.left").read_bytes() == b"344e56d4"
