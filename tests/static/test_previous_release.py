"""All code that exists only for the previous release is found from the list in `clusterkit.base.previous_release`."""

import re
from pathlib import Path

import clusterkit
from clusterkit.base import previous_release


def test_the_list_has_exactly_the_cases_to_which_the_code_refers():
    listed = re.findall(r"^``([a-z ]+)``$", previous_release.__doc__, re.MULTILINE)
    sources = [path.read_text() for path in Path(clusterkit.__file__).parent.rglob("*.py")]
    referred = {name for text in sources for name in re.findall(r"previous_release: ([a-z ]*[a-z])", text)}
    assert listed == sorted(referred)
