"""Generated programs of the ring's verbs on whole nodes, and planted bugs that the quick seeds must find."""

import logging

import pytest

from clusterkit.core.gossip.join import JoinedRing
from clusterkit.core.gossip.protocol.events import Effects
from clusterkit.core.gossip.protocol.membership import Membership
from clusterkit.core.gossip.protocol.messages import Invite
from clusterkit.core.gossip.protocol.reported import ReportedMembers
from clusterkit.testing import simulate
from tests.simulation.gossip.verb_programs import Program
from tests.support.encryption import encryption_required
from tests.support.marks import with_long
from tests.support.plants import failed_assertion


def drop_invitations(effects, name, message, send=Effects.send):
    if not isinstance(message, Invite):
        send(effects, name, message)


def forget_absent_seeds(membership, name, message, receive=Membership._receive_absent):
    if name in membership.members:
        receive(membership, name, message)


async def stop_halfway(ring, timeout):
    await ring._part(timeout)


async def do_nothing(*_):
    pass


BUGS = {  # each with the rule that it breaks, and a seed that finds it
    "invitations are dropped": ("the incarnation that", 1, Effects, "send", drop_invitations),
    "a removed seed is not invited": ("the ring of", 10, Membership, "_receive_absent", forget_absent_seeds),
    "a former weight returns": ("the weights of", 19, Membership, "_has_removed_state", lambda *_: False),
    "missed events are not reported": ("monitor_nodes on", 1, ReportedMembers, "update", lambda *_: []),
    "a move is not reported": ("monitor_nodes on", 3, ReportedMembers, "joined", lambda _: []),
    "a cancelled leave stops halfway": ("the list of", 25, JoinedRing, "_leave", stop_halfway),
    "no node rejoins": ("the ring of", 5, JoinedRing, "_rejoin", do_nothing),
}
# The first four have services, a group, both, and crossed dials that break a handshake.
QUICK = {4, 27, 56, 497, *(seed for _, seed, *_ in BUGS.values())}


def run(seed, folder):
    async def main():
        await Program(seed, folder).run()

    simulate(main, seed=seed)


@pytest.mark.law
@pytest.mark.parametrize("seed", with_long([*range(1_000), 538707594], set(range(1_000)) - QUICK))
def test_the_verbs_do_what_the_guide_says(seed, tmp_path, caplog):
    run(seed, tmp_path)
    assert [record.getMessage() for record in caplog.records if record.levelno >= logging.ERROR] == []


@pytest.mark.parametrize("bug", BUGS)
def test_a_quick_seed_finds_a_planted_bug(bug, tmp_path, plants):
    rule, seed, *replacement = BUGS[bug]
    plants.setattr(*replacement)
    plants.find(rule, lambda seed: failed_assertion(run, seed, tmp_path), [seed])


@pytest.mark.parametrize("seed", with_long(range(40), set(range(40)) - {4, 27}))
def test_the_law_holds_with_encryption(seed, tmp_path, caplog):
    with encryption_required():
        test_the_verbs_do_what_the_guide_says(seed, tmp_path, caplog)


@pytest.mark.slow
def test_the_law_fails_if_nothing_gets_done(tmp_path, plants):
    plants.setattr(Effects, "send", lambda *_: None)
    plants.find("the list of", lambda seed: failed_assertion(run, seed, tmp_path), [4])
