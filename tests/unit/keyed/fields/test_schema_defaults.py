"""Which annotated dataclasses of an ordinary actor are constructed for a test."""

from dataclasses import dataclass, field

from clusterkit.services.keyed.fields.schema import missing_defaults


@dataclass
class Totals:
    counts: list[int] = field(default_factory=list)


@dataclass
class Connection:
    def __post_init__(self):
        self.is_open = True


class Actor:
    totals: Totals
    connection: Connection


def test_only_a_dataclass_that_runs_no_code_is_constructed():
    assert missing_defaults(Actor(), ()) == {"totals": Totals()}
