"""The commands of the guides to jobs run as they are printed, and a worker loads its model as often as they say."""

import json
import shlex
import sys

import pytest

from tests.integration.cli.test_cli import COMMAND
from tests.integration.jobs.test_work_command import start  # noqa: F401 - a fixture
from tests.support.pages import ROOT, blocks_of

pytestmark = pytest.mark.slow

GUIDES = ROOT / "docs/guides"
[MODEL] = [block for block in blocks_of(GUIDES / "job-workers.md") if "def get_model" in block.text]
EARLY_CALL = "    get_model()  #"


def job_commands(guide):
    """Yield the words of each job command that needs only this machine, with the variables exported before it."""
    variables = {}
    for block in blocks_of(GUIDES / guide):
        for line in block.text.splitlines() if block.kind == "sh" else []:
            program, *words = shlex.split(line, comments=True)
            if program == "export":
                variables |= dict(word.split("=", 1) for word in words)
            elif program == "clusterkit" and "postgresql://" not in line:
                yield words, dict(variables)


async def test_a_job_fails_and_is_found_with_the_commands_of_the_guides(start, tmp_path):  # noqa: F811
    module, command, producer = list(blocks_of(GUIDES / "jobs.md"))[:3]
    (tmp_path / "tasks.py").write_text(module.text)
    worker = await start(*COMMAND, *shlex.split(command.text)[1:])

    program = await start(sys.executable, "-c", producer.text.replace('"cat.png"', '"notes.txt", id="notes"'))
    assert await program.code() == 1
    await program.printed("JobFailed: job 'notes' (thumbnail) failed in attempt 3")
    await worker.printed("attempt 3): ValueError: notes.txt is not an image")

    answers = {}
    for words, variables in [*job_commands("jobs.md"), *job_commands("job-workers.md")]:
        if "work" not in words:
            done = await start(*COMMAND, *words, **variables)
            assert await done.code() == 0, done.lines
            answers[" ".join(words)] = json.loads(done.lines[-1])["data"]

    assert [job["id"] for job in answers["jobs list --state failed"]["jobs"]] == ["notes"]
    assert answers["jobs show notes"]["job"]["args"] == ["notes.txt"]
    assert answers["jobs retry --name thumbnail"]["changed"] == 1


async def test_a_schedule_is_saved_and_removed_with_the_commands_of_the_guide(start, tmp_path):  # noqa: F811
    (tmp_path / "tasks.py").write_text("from clusterkit import job\n@job\ndef digest(user: int): ...")
    worker = await start(*COMMAND, "--group", "shop", "jobs", "work", "tasks", "--database", "memory")
    await worker.printed("runs 1 job")

    for words, variables in job_commands("schedules.md"):
        done = await start(*COMMAND, *words, **variables)
        assert await done.code() == 0, done.lines

    assert json.loads(done.lines[-1])["data"]["changed"] == 1


@pytest.mark.parametrize(("process", "is_loaded_early", "loads"), [("True", True, 1), ('"spawn"', False, 2)])
async def test_a_model_is_loaded_once_in_the_worker_and_in_each_spawned_child(
    start,  # noqa: F811
    tmp_path,
    process,
    is_loaded_early,
    loads,
):
    text = MODEL.text.replace("process=True", f"process={process}")
    text = text.replace("asyncio.run(main())", 'if __name__ == "__main__":\n    asyncio.run(main())')
    if not is_loaded_early:
        text = text.replace(EARLY_CALL, "    #")
    (tmp_path / "reviews.py").write_text(text)

    program = await start(sys.executable, "reviews.py", PYTHONUNBUFFERED="1")
    assert await program.code() == 0, program.lines
    assert program.count("loading the model") == loads
    assert set(MODEL.prints.splitlines()) <= set(program.lines)


async def test_a_workers_own_module_loads_the_model_for_all_children(start, tmp_path):  # noqa: F811
    jobs, _ = MODEL.text.split("async def main")
    (tmp_path / "tasks.py").write_text(jobs.replace("process=True", "process=True, recycle_after=1"))
    (tmp_path / "worker.py").write_text("from tasks import get_model, score_text, score_word\nget_model()")
    producer = """
import clusterkit.sync
from tasks import score_text, score_word
with clusterkit.sync.Node("reviews", database="sqlite:///jobs.db") as node:
    for function in (score_word, score_text, score_text):
        node.jobs.enqueue(function, "good")
"""
    program = await start(sys.executable, "-c", producer)
    assert (await program.code(), program.count("loading the model")) == (0, 0)

    words = "--group reviews jobs work worker --database sqlite:///jobs.db --burst --concurrency 1"
    worker = await start(*COMMAND, *words.split(), PYTHONUNBUFFERED="1")
    assert await worker.code() == 0, worker.lines
    assert (worker.count("loading the model"), worker.count(" done score_")) == (1, 3)
