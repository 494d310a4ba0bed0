"""The safety rules of locks, each with an edit of the product's source that removes it."""

import inspect
import textwrap
from typing import Any, NamedTuple

import pytest

from clusterkit.services.locks import fence, sharing, voting
from clusterkit.services.locks.client import LockClient
from clusterkit.services.locks.database import DatabaseRegisters
from clusterkit.services.locks.etcd import EtcdRegisters
from clusterkit.services.locks.lease import Observer
from clusterkit.services.locks.lease_timer import LeaseTimer
from clusterkit.services.locks.one_machine import OneMachine
from clusterkit.services.locks.session import LockSession
from clusterkit.services.locks.voter import Voter
from clusterkit.services.locks.voter_file import VoterFile
from clusterkit.services.locks.voters import VoterRegisters
from tests.simulation.locks.lock_backends import Etcd, OneFile, TwoRings
from tests.simulation.locks.lock_voters import Voters

OVERLAP, UNEXPLAINED = "beside", "not linearizable"


class Mistake(NamedTuple):
    """An edit of a function, the checker's message for it, and a seed that produces that message."""

    function: Any
    right: str
    wrong: str
    shows: str
    place: Any
    seed: int = 0

    def plant(self, monkeypatch: pytest.MonkeyPatch) -> None:
        source = textwrap.dedent(inspect.getsource(self.function))
        assert self.right in source
        changed: dict[str, Any] = {}
        exec(source.replace(self.right, self.wrong), self.function.__globals__, changed)
        monkeypatch.setattr(self.function, "__code__", changed[self.function.__name__].__code__)


MISTAKES = {
    # leases
    "leave no margin for drift": Mistake(LeaseTimer.extend, " * self._share", "", OVERLAP, OneFile, seed=4),
    "count from the answer": Mistake(
        LockSession._renew, "extend(began,", "extend(self._timer.clock(),", OVERLAP, OneFile, seed=4
    ),
    "trust an age across a restart": Mistake(
        LockClient.__init__,
        "Observer()",
        "vars(asyncio.get_running_loop()).setdefault(node, Observer())",
        OVERLAP,
        OneFile,
        seed=6,
    ),
    "count what was seen of earlier versions": Mistake(
        Observer.is_silent, "seen != version", "seen == -1", OVERLAP, OneFile
    ),
    # requests
    "remove only a request that is seen": Mistake(
        LockClient._write_without,
        "= await",
        "= (True, ticket.seen) if leaving and left == record else await",
        "stayed taken",
        OneFile,
    ),
    "count tokens on each node": Mistake(
        LockClient._join, "record.next_token(ticket.seen.version)", "ticket.number", "went back", OneFile
    ),
    "let any token through the fence": Mistake(
        fence._compare, "token < highest", "False", "the fence", OneFile, seed=11
    ),
    # one machine, and etcd
    "change any version in the file": Mistake(
        OneMachine._change, "new = ", "seen = self._read(key); new = ", UNEXPLAINED, OneFile
    ),
    "use versions again after a power failure": Mistake(
        OneMachine._recover, "SKIPPED", "0", "went back", OneFile, seed=1
    ),
    "do not sync that a job is done": Mistake(LockClient.finish, "durable=True", "durable=False", "again", OneFile),
    "change any version in etcd": Mistake(EtcdRegisters.change, "key, version,", "key, None,", UNEXPLAINED, Etcd),
    # rings that share a database
    "take only the lock of the own ring": Mistake(
        sharing.enter_both, "keys[0], skip", "keys[0] + ' elsewhere', skip", OVERLAP, TwoRings
    ),
    "take only the lock of the home": Mistake(
        sharing.enter_both, "keys[1], token", "keys[1] + ' elsewhere', token", OVERLAP, TwoRings, seed=1
    ),
    "use a token that only one ring has given out": Mistake(
        LockClient._wait, "ticket.token != ticket.wanted", "False", "went back", TwoRings, seed=4
    ),
    "drop the offset of a record": Mistake(DatabaseRegisters.change, "= record.offset,", "= 0,", "went back", TwoRings),
    # voters
    "take one voter for a majority": Mistake(VoterRegisters.__init__, "// 2 + 1", "// 2", UNEXPLAINED, Voters),
    "promise any ballot": Mistake(voting.promise, "ballot > slot.promised", "True", UNEXPLAINED, Voters),
    "accept below a promise": Mistake(voting.accept, ">= slot.promised", ">= slot.accepted", UNEXPLAINED, Voters),
    "continue from an older state": Mistake(voting.newest, "max(", "min(", UNEXPLAINED, Voters),
    "read what only one voter has": Mistake(voting.is_chosen, "== 1", ">= 1", UNEXPLAINED, Voters),
    "vote after a lost disk": Mistake(
        Voter._find_obstacle, "files.get(self._name) != self._file.id", "False", UNEXPLAINED, Voters, seed=1
    ),
    "let a voter in without the state": Mistake(Voter.admit, "files, rows,", "files, [],", UNEXPLAINED, Voters, seed=4),
    "accept ballots of an earlier epoch": Mistake(
        VoterFile._load, "Ballot(self.epoch)", "Ballot()", UNEXPLAINED, Voters, seed=42
    ),
}
