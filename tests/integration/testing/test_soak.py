"""The soak test program: its checks, and a short run."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.soak import verdict
from benchmarks.soak.verdict import MEASURES

ROOT = Path(__file__).parents[3]
SAMPLE_MEMORY = """
import json, mmap, sys
import msgpack
from benchmarks.soak.member import memory_use

def map_and_touch():
    pages = mmap.mmap(-1, 1 << 20)
    pages.write(b"x" * len(pages))
    return pages

kept, results = [], {}
for name, work in {
    "nothing": lambda: [msgpack.unpackb(msgpack.packb({"key": bytes(1_000)})) for _ in range(5_000)] and None,
    "small objects": lambda: [object() for _ in range(2_000)],
    "buffers": lambda: bytes(100_000),
    "mapped pages": map_and_touch,
}.items():
    results[name] = []
    for _ in range(12):
        kept.append(work())
        results[name].append(memory_use())
print(json.dumps(results))
"""


@pytest.mark.slow
def test_each_measure_of_memory_finds_a_planted_leak() -> None:
    """The leaks of objects and of buffers are about 1 MiB, which resident memory alone would miss."""
    run = subprocess.run([sys.executable, "-c", SAMPLE_MEMORY], cwd=ROOT, capture_output=True, text=True, check=True)
    growing = {
        leak: {
            key
            for key in samples[0]
            if not verdict.trend(range(len(samples)), [sample[key] for sample in samples]).is_flat(MEASURES[key])
        }
        for leak, samples in json.loads(run.stdout).items()
    }
    assert growing == {"nothing": set(), "small objects": {"objects"}, "buffers": {"heap"}, "mapped pages": {"memory"}}


def test_steady_growth_is_found_and_a_spike_is_not() -> None:
    times, tasks = range(0, 3_200, 100), MEASURES["tasks"]
    assert not verdict.trend(times, [100 + number for number in range(32)]).is_flat(tasks)
    assert verdict.trend(times, [100] * 30 + [900, 100]).is_flat(tasks)


def test_only_an_outage_excuses_an_error() -> None:
    timeout = {"error": "CallTimeout", "start": 10, "end": 15}
    assert verdict.is_expected(timeout, [(14, 20)], [])
    assert not verdict.is_expected(timeout, [(0, 9)], [(16, 20)])
    assert not verdict.is_expected(timeout | {"error": "LockLost"}, [(14, 20)], [])
    assert not verdict.is_expected(timeout | {"error": "WrongAnswerError"}, [(14, 20)], [(14, 20)])


def test_a_number_that_is_given_out_twice_or_exceeds_its_counter_is_a_lost_write() -> None:
    assert verdict.lost_writes([("a", 1), ("a", 3), ("b", 1)], {"a": 4, "b": 1}) == 0
    assert verdict.lost_writes([("a", 1), ("a", 1), ("b", 2)], {"a": 4, "b": 1}) == 2


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_a_short_run_survives_a_kill_and_loses_no_write() -> None:
    # At a higher rate, five members that share half a core are too overloaded to recover from the kill.
    command = [sys.executable, "-m", "benchmarks.soak", "--minutes=0.25", "--restart-every=4", "--rate=0.5"]
    run = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    facts = dict(line[2:].split(": ", 1) for line in run.stdout.splitlines() if line.startswith("- "))
    assert (run.returncode, facts.get("Verdict")) == (0, "passed"), run.stdout + run.stderr
    assert all(measure.label in run.stdout for measure in MEASURES.values()), run.stderr
    assert facts["Lost increments"] == "0"
    assert int(facts["Acknowledged increments"]) > 0
    assert int(facts["Restarts"]) > 0
