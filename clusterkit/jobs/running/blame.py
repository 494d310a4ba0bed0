"""Finds out which of the failures in one run belong to the exception with which the function has ended.

One step name serves both the items of a loop and the tries of one payment. In a loop, a retry must send the mail that
has failed, although the next mail has succeeded. But it must not repeat the first try of a payment whose second try has
succeeded. So a failure that is followed by a success of the same name stays stored, unless the run shows that the
success was other work:

- The function has raised the failure, and has not made the same call again.
- The calls were concurrent, as in a ``gather``, and one of them has made the attempt fail.

`clusterkit.jobs.model.history.to_forget` applies this to the stored steps.
"""

import asyncio
from collections.abc import Hashable, Iterator

from clusterkit.base.foreign_errors import cause_of
from clusterkit.jobs.model.history import Blame, split_key, step_key
from clusterkit.jobs.running.same_call import Description, Work
from clusterkit.jobs.running.step_failures import chain_of, leaves_of, was_lost_from


class Failures:
    """The exceptions that the function has got from its calls in one run. Any thread may report them."""

    def __init__(self) -> None:
        self.repeated: set[str] = set()
        """The keys of the failures whose call was made again. A key is removed when that fact is stored."""
        self._errors: dict[str, BaseException] = {}
        self._calls: dict[str, int] = {}  # the number of calls of each name
        self._calls_before: dict[str, int] = {}  # for each failure, that number when the function got it
        self._unrepeated: dict[str, dict[Hashable, list[tuple[str, Description]]]] = {}  # by name and bucket

    def __bool__(self) -> bool:
        return bool(self._errors)

    def begin(self, key: str, work: Work) -> Description:
        """Record a call of the step ``key``, and return a description of its function and current arguments."""
        name, number = split_key(key)
        self._calls[name] = number
        call = work.describe()
        if candidates := self._unrepeated.get(name, {}).get(call.bucket()):
            repeated = {failed for failed, earlier in candidates.copy() if earlier.is_same(call)}
            candidates[:] = [candidate for candidate in candidates if candidate[0] not in repeated]
            self.repeated |= repeated
        return call

    def add(self, key: str, work: Work, begun: Description | None, error: BaseException) -> None:
        """Note that the function gets an exception from a call. ``begun`` is what `begin` has returned."""
        name = split_key(key)[0]
        self._errors[key] = error
        self._calls_before[key] = self._calls[name]
        after = work.describe()  # the next try gets the arguments with the step's own changes
        for call in (begun or after, after):
            self._unrepeated.setdefault(name, {}).setdefault(call.bucket(), []).append((key, call))

    def blame(self, error: BaseException) -> Blame:
        """Return a `Blame` that says how ``error``, raised by the job's function, relates to the failed steps."""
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
        """Return the keys of the failures whose stored exceptions lack something that the function has tried to read.

        The set is empty unless ``error`` consists only of such `AttributeError` exceptions.
        """
        errors = self._errors.copy()
        owners = [{key for key in errors if was_lost_from(errors[key], leaf)} for leaf in _attribute_errors(error)]
        return set[str]().union(*owners) if all(owners) else set()


def _attribute_errors(error: BaseException) -> list[AttributeError]:
    """Return the parts of an exception if each is an `AttributeError`; otherwise an empty list."""
    leaves = [*leaves_of(error)]
    found = [leaf for leaf in leaves if type(leaf) is AttributeError]
    return found if len(found) == len(leaves) else []


def _raised_by(error: BaseException) -> Iterator[BaseException]:
    """Yield an exception or the parts of a group. The timeout around a step stands for the step's cancellation."""
    for leaf in leaves_of(error):
        yield leaf
        if type(leaf) is TimeoutError and isinstance(cause := cause_of(leaf), asyncio.CancelledError):
            yield cause
