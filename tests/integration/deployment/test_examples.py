"""The shop's image has what it needs, and the pods of the counter become ready together."""

import shlex
import shutil
import subprocess
import sys
import tomllib
import zipfile

import psutil
import pytest

from tests.integration.deployment.containers import run_platform, until
from tests.integration.deployment.manifests import FILES, ROOT, instructions, read_image, read_kubernetes
from tests.support.nodes import COOKIE

pytestmark = pytest.mark.slow


def test_the_sources_in_the_image_of_the_shop_build_the_package(tmp_path):
    steps = [(kind, shlex.split(text)) for kind, text in instructions(FILES / "shop" / "Dockerfile")]
    for *sources, target in (words for kind, words in steps if kind == "COPY"):
        (folder := tmp_path / target.strip("/")).mkdir(parents=True, exist_ok=True)
        for source in (ROOT / source for source in sources):
            if source.is_dir():
                shutil.copytree(source, folder, dirs_exist_ok=True, ignore=shutil.ignore_patterns("__pycache__"))
            else:
                shutil.copy(source, folder)
    [requirement] = [word for _, words in steps if words[0] == "pip" for word in words if word.startswith("/")]
    path, _, extras = requirement.removesuffix("]").partition("[")
    project = tmp_path / path.strip("/")
    declared = tomllib.loads((project / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    assert set(extras.split(",")) <= declared.keys()
    build = [sys.executable, "-m", "pip", "wheel", "-q", "--no-index", "--no-deps", "--no-build-isolation", project]
    subprocess.run(build, cwd=tmp_path, check=True, timeout=120)
    [wheel] = tmp_path.glob("clusterkit-*.whl")
    with zipfile.ZipFile(wheel) as archive:
        assert "clusterkit/web/application.py" in archive.namelist()


@pytest.mark.parametrize("dockerfile", ["Dockerfile", "shop/Dockerfile"])
def test_an_image_installs_its_init_process(dockerfile):
    installs = [text.split() for kind, text in instructions(FILES / dockerfile) if "apt-get install" in text]
    assert read_image(FILES / dockerfile, FILES).command[0] in installs[0]


async def test_the_pods_of_the_counter_become_ready_when_all_have_met(tmp_path):
    secret = {"cookie": COOKIE, "cookie.next": COOKIE}
    workload = read_kubernetes(FILES / "kubernetes.yaml", read_image(FILES / "Dockerfile", FILES), secret)
    async with run_platform(tmp_path, containers=workload.replicas) as platform:
        await platform.start(workload, "counter-1")
        first = platform.containers["counter-1"]
        await until(lambda: "has one member so far" in first.log.read_text(), "the first pod has started")
        code, output = await first.run(*workload.probe.command)
        assert code == 1, output
        assert "expected_machines" in output

        await platform.start(workload, "counter-0", "counter-2")
        await platform.until_ready()
        assert await first.run("sh", "-c", "sleep 0.1 >/dev/null 2>&1 &") == (0, "")  # an orphan, as a job may leave
        await until(lambda: len(psutil.Process(first.pid).children()) == 1, "process 1 has collected the orphan")
        await platform.stop(workload, "counter-1")
