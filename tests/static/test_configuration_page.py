"""docs/reference/settings.md lists every setting as it is today."""

import doctest
import re

from docs.scripts import make_configuration_page
from docs.scripts.make_configuration_page import PAGE, TABLE, table
from tests.static.test_install_hints import texts

AGAIN = "make the page again: python -m docs.scripts.make_configuration_page"


def test_the_table_of_settings_is_up_to_date() -> None:
    assert TABLE.findall(PAGE.read_text()) == [table()], AGAIN


def test_the_doctests_of_the_page_generator_pass() -> None:
    assert doctest.testmod(make_configuration_page).failed == 0


def test_the_table_lists_every_variable_that_the_package_reads() -> None:
    code = "\n".join(text for path, text in texts().items() if path.startswith("clusterkit/"))
    named = set(re.findall(r"\bCLUSTERKIT_[A-Z_]*[A-Z]\b", code))
    for_the_shell = {"CLUSTERKIT_COMPLETE"}  # of click
    for_workers = {"CLUSTERKIT_AGENT", "CLUSTERKIT_TASK", "CLUSTERKIT_WORKER"}  # an agent sets them
    # The page has one rule for these.
    of_config = {"CLUSTERKIT_VOTERS", "CLUSTERKIT_WEIGHT", "CLUSTERKIT_ENCRYPTION", "CLUSTERKIT_LEAVE_ON_CLOSE"}
    of_django = {"CLUSTERKIT_TEST_JOBS", "CLUSTERKIT_TEST_STORAGE"}  # a setting, and what a test run tells its workers
    of_tests = {"CLUSTERKIT_TEST_KEEPS"}  # the storage that the plugin and a ProcessCluster imply
    refused = {"CLUSTERKIT_REJOIN"}  # a former setting
    assert named - refused - for_the_shell - for_workers - of_config - of_django - of_tests == set(
        re.findall(r"`(CLUSTERKIT_[A-Z_]+)`", table())
    )
