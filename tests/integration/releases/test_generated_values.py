"""Generated values have the same bytes, checksums, decoded values and errors as on release 0.4.0.

`value_samples` covers calls, messages, saved state, job arguments, results of steps, sent values and exceptions.
"""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.integration.support.store_members import ROOT, release_environment, unpack_release
from tests.support.marks import long

RELEASE = "3a4a0656"  # 0.4.0, whose stored values must stay readable
CORRECTED = re.compile(
    r"(?!state|untyped_state).*(ZoneInfo\(|timezone\(|fold=|changed\(Rated)|(untyped_step of|moved) defaultdict\("
)
"""The values that 0.4.0 changed everywhere but in saved state, which the law of sent values covers, and the
defaultdicts of steps without an annotation, which lost their factory and are now refused."""
REMEDY = ("; rename the step (", "; restore its type, or rename the step to run it again (")
"""The advice for a step's result that no longer fits, as 0.4.0 gave it and as it is today."""


def observations(folder, seed, count):
    command = [sys.executable, Path(__file__).with_name("value_samples.py"), str(seed), str(count)]
    environment = os.environ | release_environment(folder) | {"PYTHONHASHSEED": "0"}
    report = json.loads(subprocess.check_output(command, env=environment, timeout=600, text=True).replace(*REMEDY))
    assert Path(report["package"]).is_relative_to(folder / "clusterkit")
    return report["seen"]


@pytest.mark.slow
@pytest.mark.timeout(1_200)
@pytest.mark.parametrize("seed", [1, *map(long, range(2, 40))])
@pytest.mark.essential
@pytest.mark.stored
def test_values_are_packed_and_unpacked_as_on_release_0_4(tmp_path, seed):
    before, today = observations(unpack_release(RELEASE, tmp_path), seed, 300), observations(ROOT, seed, 300)
    assert before.keys() == today.keys()
    assert sum(not seen[-1].startswith("raises") for seen in before.values() if seen) > 2_000
    different = sorted((case for case in before if before[case] != today[case] and not CORRECTED.match(case)), key=len)[
        :3
    ]
    assert {case: today[case] for case in different} == {case: before[case] for case in different}
