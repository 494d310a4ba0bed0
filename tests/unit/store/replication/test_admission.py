"""Which of several members with one replica id is accepted."""

from clusterkit.base.identity import NodeId
from clusterkit.core.gossip.members import Member
from clusterkit.services.store.protocol.lineage import Lineage, Run
from clusterkit.services.store.replication.admission import Admission, Entry


def entry(name, started, host="10.0.0.1", **fields):
    return Entry(Member(NodeId(name, host, 7022, started)), {"id": "a/d1", "disk": True, "checks": True} | fields)


def reviewed(me, *others, silent="", marks=()):
    admission = Admission(lambda member: member.name not in silent)
    admission.marks["a/d1"] = marks
    admission.review(me, (), others)
    return admission


def test_later_of_two_clones_waits_and_is_hidden():
    first, second = entry("a", 1), entry("b", 2)
    assert (reviewed(first, second).refusal("a"), reviewed(second, first).rivals) == ("", {"a": True})
    assert reviewed(entry("c", 3, id="c/d2"), first, second).hidden == {"b"}


def test_a_former_holder_that_cannot_be_reached_is_no_rival():
    first, second = entry("a", 1), entry("b", 2)
    assert reviewed(second, first, silent="a").rivals == {}
    assert reviewed(entry("c", 3, id="c/d2"), first, second, silent="a").hidden == {"a"}


def test_workers_share_a_directory_only_on_one_host():
    holder = entry("a", 1, dir="key")
    assert reviewed(entry("b", 2, dir="key"), holder).rivals == {}
    assert reviewed(entry("b", 2, "10.0.0.2", dir="key"), holder).rivals == {"a": True}


def test_lineage_mark_takes_precedence_over_process_age():
    stale, current = entry("a", 1, runs=[[0, "x"], [5, "copy"]]), entry("b", 2, runs=[[0, "x"], [9, "y"]])
    admission = reviewed(entry("c", 3, id="c/d2"), stale, current, marks=(Lineage((Run(0, "x"),), 9),))
    assert (admission.hidden, admission.outdated) == ({"a"}, ["a"])
