"""Runs a simulation for many seeds and lists the rule violations."""

from collections.abc import Callable, Iterable

Check = Callable[[int], list[str]]


def violations_by_seed(seeds: Iterable[int], check: Check) -> dict[int, list[str]]:
    """Return the seeds that break a rule, each with the broken rules."""
    return {seed: found for seed in seeds if (found := check(seed))}


def first_failing_seed(seeds: int, check: Check, sentence: str, likely: int = 0) -> int:
    """Return the first seed with a violation that contains ``sentence``. The seed ``likely`` is tried first."""
    for seed in dict.fromkeys((likely, *range(seeds))):
        if any(sentence in found for found in check(seed)):
            return seed
    raise AssertionError(f"{seeds} seeds did not find {sentence!r}")
