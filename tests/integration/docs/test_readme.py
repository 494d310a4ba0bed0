"""The ways to install that the README and the page on deployment show work. So do the README's programs."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.pages import blocks_of

README = Path(__file__).parents[3] / "README.md"
DEPLOYMENT = README.parent / "docs/operations/deployment.md"


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_each_installation_command_works(tmp_path: Path) -> None:
    """The commands run as printed, in a separate environment in which the dependencies are already present."""
    lines = re.findall(r"`(pip install .*?)`", README.read_text(encoding="utf-8"))
    lines += re.findall(r"^\$ (pip .*?) *(?:#.*)?$", DEPLOYMENT.read_text(encoding="utf-8"), re.MULTILINE)
    assert len(lines) == 4
    subprocess.run(["git", "clone", "-q", README.parent, tmp_path / "checkout"], check=True, timeout=60)
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", tmp_path / "venv"], check=True, timeout=120)
    pip = tmp_path / "venv" / "bin" / "pip"  # runs the pip of this environment: to install another takes seconds
    pip.write_text(f"#!/bin/sh\nexec '{pip.with_name('python')}' -m pip \"$@\"\n")
    pip.chmod(0o755)
    environment = os.environ | {
        "PATH": f"{tmp_path / 'venv' / 'bin'}{os.pathsep}{os.environ['PATH']}",
        "PYTHONPATH": os.pathsep.join(path for path in sys.path if path.endswith("site-packages")),
        "PIP_COMPILE": "0",
        "PIP_NO_BUILD_ISOLATION": "0",  # pip reads it as "no isolation"
        "PIP_NO_DEPS": "1",
        "PIP_NO_INDEX": "1",
    }
    for line in lines:
        command = line.replace("/path/to/clusterkit", str(tmp_path / "checkout"))
        done = subprocess.run(
            ["bash", "-c", command],
            cwd=tmp_path / "checkout",
            env=environment,
            capture_output=True,
            text=True,
            timeout=120,
            check=False,
        )
        assert done.returncode == 0, f"{command}\n{done.stderr}"
        if "wheel" in command.split()[:2]:
            continue
        own = tmp_path / "venv" / "bin" / "clusterkit"
        demo = ["demo", "--once", "--step-timeout", "90"]  # on a busy machine, a process takes ten seconds to start
        check = ["version"] if "'.[cli]'" in command else demo  # the wheel and the URL need no checkout
        subprocess.run([own, *check], env=environment, cwd=tmp_path, check=True, timeout=360)
        own.unlink()


def program_with(words: str) -> str:
    [program] = [block.text for block in blocks_of(README) if block.kind == "python" and words in block.text]
    return program


def test_the_first_program_prints_what_its_comment_says(tmp_path: Path) -> None:
    program = next(blocks_of(README)).text
    environment = os.environ | {"CLUSTERKIT_LOCAL_DIR": str(tmp_path / "local")}
    output = subprocess.check_output(
        [sys.executable, "-c", program], cwd=tmp_path, env=environment, text=True, timeout=120
    )
    assert output == "hello ada, this is demo-2\n"
    assert f"  # {output}" in program


def test_the_cart_survives_its_process(tmp_path: Path) -> None:
    program = program_with("class Cart")
    (tmp_path / "cart.py").write_text(program)
    environment = os.environ | {"CLUSTERKIT_LOCAL_DIR": str(tmp_path / "local")}
    command = [sys.executable, "cart.py"]
    runs = [subprocess.check_output(command, cwd=tmp_path, env=environment, text=True, timeout=120) for _ in range(2)]
    assert runs == ["['pear']\n", "['pear', 'pear']\n"]


def test_the_ring_program_calls_the_owner_of_each_key(tmp_path: Path) -> None:
    program = program_with("ring.insert")
    output = subprocess.check_output([sys.executable, "-c", program], cwd=tmp_path, text=True, timeout=120)
    assert output == "hello ada, this is c\nhello bob, this is a\n"


def test_the_job_program_prints_its_result(tmp_path: Path) -> None:
    program = program_with("@job")
    environment = os.environ | {"CLUSTERKIT_LOCAL_DIR": str(tmp_path / "local")}
    output = subprocess.check_output(
        [sys.executable, "-c", program], cwd=tmp_path, env=environment, text=True, timeout=120
    )
    assert output == "small-cat.png\n"


def test_the_commands_and_the_installation_come_first() -> None:
    start = "\n".join(README.read_text(encoding="utf-8").splitlines()[:35])
    assert re.search(r"(?m)^python3 -m venv .*pip install .*clusterkit demo", start)
    assert re.search(r"(?m)^python3 -m venv .*pip install .* -m pytest", start)
    assert "`pip install '.[cli]'`" in start


def test_the_page_stays_short() -> None:
    assert len(README.read_text(encoding="utf-8").splitlines()) < 190
