"""Which casts may go to a restarted peer, and how a refused probe is explained."""

import msgpack
import pytest

from clusterkit import WrongDatabase
from clusterkit.core.wire.admission import refusal
from clusterkit.core.wire.messages import Op
from clusterkit.core.wire.outgoing import Cast
from clusterkit.core.wire.proof import HandshakeStatus, Party, Role


@pytest.mark.parametrize(("to", "expected"), [("log", True), (7, False), ("clusterkit.locks", False)])
def test_only_casts_to_a_programs_name_outlive_a_restart(to, expected):
    cast = Cast()
    cast.body = msgpack.packb([int(Op.CAST), to, "note", b""])
    assert cast.by_name is expected


def test_a_refused_probe_means_a_copy_of_the_database():
    error = refusal(HandshakeStatus.RING, Party("a", 1, ring="shop"), Party("probe", 1, role=Role.CLIENT))
    assert isinstance(error, WrongDatabase)
