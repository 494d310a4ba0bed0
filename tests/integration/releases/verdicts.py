"""Runs generated programs with whichever clusterkit it imports, and prints a verdict for each as JSON.

    python verdicts.py FAMILY SEED...

A verdict has the ``problems`` of a program, and may have what it has ``seen`` and the ``help`` that it has needed.
"""

import io
import json
import logging
import sys
from random import Random

import clusterkit
from clusterkit.testing import simulate
from tests.integration.releases.retried_jobs import generate_retried, verdicts_of
from tests.simulation.jobs.job_law import FAULTS, problems_of
from tests.simulation.jobs.job_programs import generate
from tests.simulation.keyed.keyed_law import compare_runs

LOG = io.StringIO()


def retried_jobs(seed):
    return simulate(lambda: verdicts_of(generate_retried(Random(seed))), seed=seed)


def waiting_jobs(seed):
    chance, faults = Random(seed), [*FAULTS.values()][seed % len(FAULTS)]
    count = 12 if faults == ["late"] else 4
    programs = {f"job-{number}": generate(chance, is_basic=number % 4 > 0) for number in range(count)}
    found = simulate(lambda: problems_of(programs, faults, chance), seed=seed)
    return {key: {"problems": problems} for key, problems in found.items()}


def actors(seed):
    start = LOG.tell()
    try:
        seen, problems = compare_runs(seed, lambda: LOG.getvalue()[start:], is_basic=seed % 2 == 1)
    except Exception as error:  # an earlier release refuses some types
        return {"actor": {"problems": [repr(error)]}}
    return {"actor": {"problems": problems, "seen": seen}}


if __name__ == "__main__":
    logging.basicConfig(stream=LOG)
    family = {"retried_jobs": retried_jobs, "waiting_jobs": waiting_jobs, "actors": actors}[sys.argv[1]]
    verdicts = {f"seed {seed}: {key}": found for seed in sys.argv[2:] for key, found in family(int(seed)).items()}
    json.dump({"package": clusterkit.__file__, "verdicts": verdicts}, sys.stdout)
