"""Tells where code is running or waiting, and where an exception has passed."""

import sys
from collections.abc import Collection, Iterator, Sequence
from traceback import walk_tb
from types import CodeType, FrameType, TracebackType
from typing import Any, NamedTuple


class Place(NamedTuple):
    """A line of code. Unlike a frame, it keeps no variables alive."""

    module: str
    function: str
    """The qualified name."""
    file: str
    line: int

    @property
    def package(self) -> str:
        """The top-level package of the module."""
        return self.module.partition(".")[0]

    @property
    def name(self) -> str:
        """The name of the function, without its class."""
        return self.function.rpartition(".")[2]


def place_of(frame: FrameType, line: int | None = None) -> Place:
    """Return the line that a frame is executing, or another ``line`` of its function."""
    code = frame.f_code
    module = str(frame.f_globals.get("__name__"))
    return Place(module, code.co_qualname, code.co_filename, line or frame.f_lineno or 0)


# -- running code


def caller() -> Place | None:
    """Return the place from which the calling function was called, or None if no Python code has called it."""
    frame = sys._getframe(1).f_back
    return None if frame is None else place_of(frame)


def current_frame() -> FrameType:
    """Return the frame of the calling function."""
    return sys._getframe(1)


def frame_of_thread(ident: int) -> FrameType | None:
    """Return the innermost frame of a thread. Any thread may call this."""
    return sys._current_frames().get(ident)


def stack_of(frame: FrameType | None, *, inside: CodeType | None = None) -> list[Place]:
    """Return the calls that have led to a frame, innermost first. With ``inside``, stop before that code's frame.

    It reads no file, and therefore does not release the GIL.
    """
    places = []
    while frame is not None and frame.f_code is not inside:
        places.append(place_of(frame))
        frame = frame.f_back
    return places


def is_inside(frame: FrameType | None, codes: Collection[CodeType]) -> bool:
    """Return whether a frame or one of its callers executes any of the code objects ``codes``."""
    while frame is not None and frame.f_code not in codes:
        frame = frame.f_back
    return frame is not None


def running_modules(*, inside: CodeType | None = None) -> set[str]:
    """Return the modules that have a call on the stack of any thread, except for the callers of ``inside``."""
    return {place.module for frame in sys._current_frames().values() for place in stack_of(frame, inside=inside)}


# -- suspended code


def suspended_frames(coroutine: Any) -> Iterator[tuple[Any, FrameType]]:
    """Yield a coroutine and the coroutines that it awaits, each with its frame, outermost first."""
    while (frame := getattr(coroutine, "cr_frame", None) or getattr(coroutine, "gi_frame", None)) is not None:
        yield coroutine, frame
        coroutine = awaited_in(coroutine)


def awaited_in(coroutine: Any) -> Any:
    """Return what a suspended coroutine or generator is waiting for, or None."""
    return getattr(coroutine, "cr_await", None) or getattr(coroutine, "gi_yieldfrom", None)


def waiting_places(coroutine: Any) -> list[Place]:
    """Return the lines at which a coroutine and the coroutines that it awaits are suspended, outermost first."""
    return [place_of(frame) for _, frame in suspended_frames(coroutine)]


def self_of(coroutine: Any) -> object:
    """Return the object whose method has created a coroutine, or None."""
    return None if coroutine.cr_frame is None else coroutine.cr_frame.f_locals.get("self")


# -- tracebacks


def places_of(error: BaseException) -> list[Place]:
    """Return the lines of an exception's traceback, outermost first."""
    return [place_of(frame, line) for frame, line in walk_tb(error.__traceback__)]


def without_modules(trace: TracebackType | None, *modules: str) -> TracebackType | None:
    """Return the rest of a traceback after the outermost calls that belong to ``modules``."""
    while trace is not None and trace.tb_frame.f_globals.get("__name__") in modules:
        trace = trace.tb_next
    return trace


def traceback_through(places: Sequence[tuple[str, str, str, int]]) -> TracebackType | None:
    """Build a traceback of empty frames, given the module, function, file and line of each, outermost first."""
    trace = None
    for module, function, file, line in reversed(places):
        code = compile("frame()", file, "eval").replace(co_name=function, co_qualname=function)
        frame = eval(code, {"__name__": module, "frame": sys._getframe}, {})  # noqa: S307 - a constant
        trace = TracebackType(trace, frame, -1, line)
    return trace
