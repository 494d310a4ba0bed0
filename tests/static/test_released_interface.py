"""The step of CI that compares the public interface with the previous release's notices a break."""

import json
import shutil
import subprocess
import sys

import pytest

from tests.support.pages import ROOT


@pytest.fixture
def clone(tmp_path):
    for part in ("clusterkit", ".ci", "docs"):
        shutil.copytree(ROOT / part, tmp_path / part)
    return tmp_path


def compare(clone):
    command = [sys.executable, ".ci/released.py", "interface"]
    return subprocess.run(command, cwd=clone, capture_output=True, text=True, timeout=240, check=False)


def plant(file, old, new):
    text = file.read_text()
    assert old in text
    file.write_text(text.replace(old, new))


@pytest.mark.slow
def test_a_renamed_argument_a_changed_default_and_a_new_internal_member_fail_the_step(clone):
    (clone / ".git").symlink_to(ROOT / ".git")
    plant(clone / "clusterkit/node/node.py", "def aclose(self, *, drain:", "def aclose(self, *, gently:")
    plant(
        clone / "clusterkit/config.py", "call_timeout: Seconds = Seconds(5.0)", "call_timeout: Seconds = Seconds(6.0)"
    )
    plant(clone / "docs/scripts/make_site.py", "UNLISTED_MEMBERS = {", 'UNLISTED_MEMBERS = {"Node": "tidy_up",')
    result = compare(clone)
    assert result.returncode == 1
    assert "Node.tidy_up is a new internal member" in result.stdout
    assert "clusterkit.Node.aclose has lost drain" in result.stdout
    assert "settings has changed the default of call_timeout from 5.0 to 6.0" in result.stdout


@pytest.mark.slow
def test_a_member_that_the_site_hides_is_still_compared(clone):
    plant(clone / "docs/scripts/make_site.py", "UNLISTED_MEMBERS = {", 'UNLISTED_MEMBERS = {"Node": "aclose",')
    show_page = "from docs.scripts.make_site import reference; print(reference()['api/node.md'])"
    assert "!^aclose$" in subprocess.check_output([sys.executable, "-c", show_page], cwd=clone, text=True, timeout=240)
    interface = json.loads(subprocess.check_output([sys.executable, ".ci/interface.py"], cwd=clone, timeout=240))
    assert "drain" in interface["clusterkit.Node.aclose"]
    assert "clusterkit.GossipRing.first_start" in interface


def test_a_clone_without_the_history_fails_the_step(tmp_path):
    shutil.copytree(ROOT / ".ci", tmp_path / ".ci")
    if shutil.which("git") is None:
        pytest.skip("needs git")
    subprocess.run(["git", "init", "-q"], cwd=tmp_path, check=True)
    result = compare(tmp_path)
    assert result.returncode == 1
    assert "git fetch --unshallow" in result.stderr
