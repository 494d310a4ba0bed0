"""Checkers of four small workloads, as in Jepsen's Maelstrom: echo, unique ids, broadcast and counter.

A workload uses the public API and records a `History`. Its checker reads only that history, which is the clients' view,
and returns one sentence for each violation.

==============  =============================================================
operation       argument -> result
==============  =============================================================
``echo``        value -> the same value
``generate``    None -> an id
``broadcast``   value -> anything
``add``         number -> anything
``read``        None -> the values, or the sum, as known on that node
``final_read``  the same, at the end, when all nodes agree
==============  =============================================================
"""

from collections import Counter
from collections.abc import Iterable

from clusterkit.testing.history import History, Operation


def check_echo(history: History) -> list[str]:
    """Check that every answer equals the value that was sent, and return a description of each violation."""
    return [
        f"{operation.client} sent {operation.argument!r} and got {operation.result!r} back"
        for operation in history.named("echo")
        if operation.ok and operation.result != operation.argument
    ]


def check_unique_ids(history: History) -> list[str]:
    """Check that no id was returned twice, and return a description of each violation."""
    counts = Counter(operation.result for operation in history.named("generate") if operation.ok)
    return [f"id {value!r} was handed out {count} times" for value, count in counts.items() if count > 1]


def check_broadcast(history: History) -> list[str]:
    """Check a broadcast workload, and return a description of each violation.

    Every final read must have all acknowledged values. No read may have a duplicate, or a value that was never sent.
    """
    sent = history.named("broadcast")
    reads = [operation for operation in history.named("read", "final_read") if operation.ok]
    final = [operation for operation in reads if operation.name == "final_read"]
    acknowledged = [operation.argument for operation in sent if operation.ok]
    lost = [
        f"{value!r} was acknowledged, and the final read of {read.client} at {read.called:g} s lacks it"
        for read in final
        for value in acknowledged
        if value not in set(read.result)
    ]
    return [*_no_final(final), *lost, *_made_up(sent, reads), *_doubled(reads)]


def _made_up(sent: list[Operation], reads: list[Operation]) -> list[str]:
    wrong = []
    for read in reads:
        possible = {
            operation.argument for operation in sent if operation.called <= read.returned and not operation.failed
        }
        wrong += [
            f"{read.client} read {value!r} at {read.called:g} s, which no client had sent, or whose sending had failed"
            for value in dict.fromkeys(read.result)
            if value not in possible
        ]
    return wrong


def _doubled(reads: Iterable[Operation]) -> list[str]:
    return [
        f"{read.client} read {value!r} {count} times at {read.called:g} s"
        for read in reads
        for value, count in Counter(read.result).items()
        if count > 1
    ]


def check_counter(history: History) -> list[str]:
    """Check a counter workload, and return a description of each violation.

    A final read must be the sum of all acknowledged additions and of any subset of the additions with an unknown
    outcome. Other reads must be within the bounds of `_out_of_bounds`.
    """
    adds = [operation for operation in history.named("add") if not operation.failed]
    final = [operation for operation in history.named("final_read") if operation.ok]
    sums = _possible_sums(adds)
    wrong = [
        f"the final read of {read.client} is {read.result!r}; possible are {_shown(sums)}"
        for read in final
        if read.result not in sums
    ]
    return [*_no_final(final), *wrong, *_out_of_bounds(adds, history.named("read"))]


def _possible_sums(adds: list[Operation]) -> set[int]:
    sums = {sum(operation.argument for operation in adds if operation.ok)}
    for operation in adds:
        if operation.unknown:
            sums |= {value + operation.argument for value in sums}
    return sums


def _out_of_bounds(adds: list[Operation], reads: list[Operation]) -> list[str]:
    """Describe each read whose result is outside the range that the additions begun before its return allow.

    A read may lag behind the additions.
    """
    wrong = []
    for read in reads:
        known = [operation.argument for operation in adds if operation.called <= read.returned]
        low, high = sum(min(amount, 0) for amount in known), sum(max(amount, 0) for amount in known)
        if read.ok and not low <= read.result <= high:
            wrong.append(f"{read.client} read {read.result!r} at {read.called:g} s; possible are {low} to {high}")
    return wrong


def _no_final(final: list[Operation]) -> list[str]:
    return [] if final else ["there is no final read, so nothing can be checked"]


def _shown(sums: set[int]) -> str:
    ordered = sorted(sums)
    return ", ".join(map(str, ordered)) if len(ordered) <= 5 else f"{len(ordered)} from {ordered[0]} to {ordered[-1]}"
