"""Runs a simulation for many seeds and lists the rule violations."""

from collections.abc import Callable, Iterable

Check = Callable[[int], list[str]]


def violations_by_seed(seeds: Iterable[int], check: Check) -> dict[int, list[str]]:
    """Return the seeds that break a rule, each with the broken rules."""
    return {seed: found for seed in seeds if (found := check(seed))}
