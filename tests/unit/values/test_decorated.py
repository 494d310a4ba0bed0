"""The arguments of a function whose decorator may supply some of them."""

import functools
import inspect
from datetime import date
from decimal import Decimal

import pytest

from clusterkit import UnsupportedPayload, job
from clusterkit.core.values.decorated import DecoratedArguments
from clusterkit.core.values.payload import decode, encode
from clusterkit.core.values.signatures import function_signature
from clusterkit.jobs.declaring.definition import job_type


def supplying(at=None, *, declares=False, **named):
    """Make a decorator that inserts a positional argument at an index, and adds named ones."""

    def decorate(function):
        def filled(args):
            return args if at is None else (*args[:at], "supplied", *args[at:])

        async def awaiting(*args, **kwargs):
            return await function(*filled(args), **kwargs, **named)

        def plain(*args, **kwargs):
            return function(*filled(args), **kwargs, **named)

        wrapper = functools.wraps(function)(awaiting if inspect.iscoroutinefunction(function) else plain)
        if declares:
            parameters = list(inspect.signature(function).parameters.values())
            wrapper.__signature__ = inspect.Signature(parameters[:at] + parameters[at + 1 :])
        return wrapper

    return decorate


@supplying(0)
def visit(connection: object, place: tuple[int, int], tags: list[int], day: date | None = None): ...


ARGUMENTS = function_signature(visit, DecoratedArguments).arguments


@pytest.mark.parametrize(
    "args", [[(1, 2), [3, 4]], [(1, 2), [3, 4], date(2030, 1, 2)], ["own", (1, 2), [3, 4]], [{"a": [1]}, (1, 2), [3]]]
)
def test_arguments_keep_their_classes_whichever_parameters_they_are_for(args):
    assert repr(decode(encode(args, "args", ARGUMENTS), "args", ARGUMENTS)) == repr(args)


def test_an_argument_that_suits_no_parameter_is_refused():
    with pytest.raises(UnsupportedPayload, match=r"args\[0\]"):
        encode([Decimal(1)], "args", ARGUMENTS)


def test_a_payload_that_is_no_list_is_left_for_the_receiver_to_refuse():
    assert decode(encode("ab"), "args", ARGUMENTS) == "ab"


def test_a_job_follows_the_signature_of_its_decorator_or_asks_for_one() -> None:
    def mark(connection: object, place: tuple[int, int], tags: list[int] = []): ...  # noqa: B006

    kind = job_type(job(supplying(0, declares=True)(mark)))
    assert kind.unpack_arguments(*kind.pack_arguments([(1, 2), [3, 4]], {})) == ([(1, 2), [3, 4]], {})

    kind = job_type(job(supplying(0)(mark)))
    for args in ([(1, 2)], [(1, 2), [3, 4]]):
        with pytest.raises((TypeError, UnsupportedPayload), match="__signature__"):
            kind.pack_arguments(args, {})


def test_a_decorator_that_supplies_nothing_leaves_each_argument_to_its_own_annotation() -> None:
    @supplying()
    def resize(paths: list[str], size: tuple[int, ...] = ()): ...

    kind = job_type(job(resize))
    assert kind.unpack_arguments(*kind.pack_arguments([("a", "b")], {})) == ([["a", "b"]], {})
