"""Finds out which of the failures in one run belong to the exception with which the function has ended.

One step name serves both the items of a loop and the tries of one payment. A retry must send the mail that has failed,
although the next one has succeeded, and must not repeat the first try of a payment whose second has. So a failure that
is followed by a success of its name stays, unless the run shows that this was other work:

- The function has raised the failure, and has not made the same call again.
- The calls were concurrent, as in a ``gather``, and one of them has made the attempt fail.

`clusterkit.jobs.model.history.to_forget` applies this to the stored steps.
"""

import asyncio
from collections.abc import Hashable, Iterator, Mapping
from contextlib import suppress
from types import FunctionType
from typing import Any, NamedTuple

from clusterkit.core.foreign_errors import cause_of
from clusterkit.jobs.model.history import Blame, split_key, step_key
from clusterkit.jobs.running.step_failures import chain_of, leaves_of, was_lost_from


class Work(NamedTuple):
    """The function or the job that a call runs, and its arguments."""

    target: Any = None
    args: tuple[Any, ...] = ()
    kwargs: Mapping[str, Any] = {}

    def values(self) -> list[Any]:
        """Return what is equal in two calls that do the same. The variables of a closure count as its arguments."""
        target, values = self.target, [*self.args, *sorted(self.kwargs.items())]
        if not isinstance(target, FunctionType) or "<" not in target.__qualname__:  # neither a lambda nor local
            return [target, *values]
        for cell in target.__closure__ or ():
            with suppress(ValueError):  # the variable has no value yet
                values.append(cell.cell_contents)
        return [target.__qualname__, *values, *(target.__defaults__ or ()), target.__kwdefaults__]


class Failures:
    """The exceptions that the function has got from its calls in one run. Any thread may report them."""

    def __init__(self) -> None:
        self.repeated: set[str] = set()
        """The failures whose call was made again, until that is stored."""
        self._errors: dict[str, BaseException] = {}
        self._calls: dict[str, int] = {}  # the number of calls of each name
        self._calls_before: dict[str, int] = {}  # for each failure, that number when the function got it
        self._unrepeated: dict[str, dict[Hashable, dict[str, list[Any]]]] = {}  # by name, hash and key

    def __bool__(self) -> bool:
        return bool(self._errors)

    def begin(self, key: str, work: Work) -> None:
        """Note that a call is made."""
        name, number = split_key(key)
        self._calls[name] = number
        if name in self._unrepeated:
            values = work.values()
            candidates = self._unrepeated[name].get(_hash_of(values), {})
            for failed, earlier in candidates.copy().items():
                if _are_equal(earlier, values):
                    candidates.pop(failed, None)
                    self.repeated.add(failed)

    def add(self, key: str, work: Work, error: BaseException) -> None:
        """Note that the function gets an exception from a call."""
        name, values = split_key(key)[0], work.values()
        self._errors[key] = error
        self._calls_before[key] = self._calls[name]
        self._unrepeated.setdefault(name, {}).setdefault(_hash_of(values), {})[key] = values

    def blame(self, error: BaseException) -> Blame:
        """Describe how the exception of the function relates to the failures."""
        errors = self._errors.copy()
        raised_ids, chained_ids = {*map(id, _raised_by(error))}, {*map(id, chain_of(error))}
        raised = {key for key, failure in errors.items() if not raised_ids.isdisjoint(map(id, leaves_of(failure)))}
        chained = raised | {key for key, failure in errors.items() if id(failure) in chained_ids}
        calls = {name: self._calls[name] for name, _ in map(split_key, chained)}
        concurrent = {
            key
            for name, count in calls.items()
            for key in (step_key(name, number) for number in range(1, count + 1))
            if self._calls_before.get(key, count) == count  # no call of its name has followed the failure
        }
        return Blame(chained, raised | concurrent, calls)

    def incomplete(self, error: BaseException) -> set[str]:
        """Return the failures that were stored without what the function has read, if nothing else is wrong."""
        errors = self._errors.copy()
        owners = [{key for key in errors if was_lost_from(errors[key], leaf)} for leaf in _attribute_errors(error)]
        return set[str]().union(*owners) if all(owners) else set()


def _attribute_errors(error: BaseException) -> list[AttributeError]:
    """Return the parts of an exception if all of them are of that class."""
    leaves = [*leaves_of(error)]
    found = [leaf for leaf in leaves if type(leaf) is AttributeError]
    return found if len(found) == len(leaves) else []


def _raised_by(error: BaseException) -> Iterator[BaseException]:
    """Yield an exception or the parts of a group. The timeout around a step stands for the step's cancellation."""
    for leaf in leaves_of(error):
        yield leaf
        if type(leaf) is TimeoutError and isinstance(cause := cause_of(leaf), asyncio.CancelledError):
            yield cause


def _hash_of(values: list[Any]) -> Hashable:
    """Hash the values that allow it, so that a loop with many failures need not compare each call with all of them."""
    hashes = []
    for value in values:
        with suppress(Exception):
            hashes.append(hash(value))
    return tuple(hashes)


def _are_equal(first: list[Any], second: list[Any]) -> bool:
    with suppress(Exception):  # two arrays, for example, cannot say
        return first == second
    return False
