"""The identity of a node's database in the handshake."""

from dataclasses import replace

import pytest

from clusterkit import WrongDatabase, WrongRing
from clusterkit.core.wire.admission import Here, judge, refusal
from clusterkit.core.wire.proof import HandshakeStatus, Party, Role, parse_proof, proof

POSTGRES, SQLITE = "postgresql-0123456789ab", "sqlite-0123456789ab-cdef"


@pytest.mark.parametrize("database", [POSTGRES, SQLITE])
def test_a_release_without_databases_sees_another_ring(database):
    member = Party("a", 1, "shop", database=database)
    sent = proof(3, member, Role.NODE, lambda _: bytes(32))
    assert parse_proof(sent, 3)[0] == member
    assert f"shop.{database}".encode() in sent
    assert judge(Party("b", 1, "shop"), Here(member)) is HandshakeStatus.RING
    assert judge(replace(member, name="b"), Here(member)) is HandshakeStatus.ACCEPT
    assert judge(Party("b", 1, "shop", Role.CLIENT), Here(member)) is HandshakeStatus.ACCEPT


@pytest.mark.parametrize(
    ("theirs", "mine", "words"),
    [
        ("", POSTGRES, "no database"),
        (SQLITE, "", "no database"),
        (SQLITE, SQLITE.replace("01", "10"), "another one"),
        (SQLITE, SQLITE.replace("cdef", "0000"), "another machine"),
    ],
)
def test_the_refusal_says_how_the_databases_differ(theirs, mine, words):
    responder, me = Party("a", 1, "shop", database=theirs), Party("b", 1, "shop", database=mine)
    error = refusal(HandshakeStatus.RING, responder, me)
    assert (type(error), words in str(error)) == (WrongDatabase, True)
    assert type(refusal(HandshakeStatus.RING, replace(responder, ring="chat"), me)) is WrongRing
