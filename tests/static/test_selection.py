"""No test drops out of CI unnoticed: see `tests.support.selection`."""

import pytest

from tests.support.pages import ROOT
from tests.support.selection import CORE, COSTLY, FORBID_SKIPS, PARTS

SKIPS = {
    "mark": "@pytest.mark.skipif(True, reason={0!r})\ndef test(): ...",
    "call": "def test(): pytest.skip({0!r})",
    "fixture": "@pytest.fixture\ndef server(): pytest.skip({0!r})\ndef test(server): ...",
    "module": "pytest.skip({0!r}, allow_module_level=True)",
    "import": "pytest.importorskip('not_installed', reason={0!r})",
    "expected failure": "def test(): pytest.xfail({0!r})",
}


def run(pytester, source):
    pytester.makepyfile(f"import pytest\n{source}")
    return pytester.runpytest("-p", "tests.support.selection", "-p", "no:asyncio")


def has_failed(result):
    return bool(result.parseoutcomes().keys() & {"failed", "errors"})


@pytest.mark.parametrize("how", SKIPS)
def test_in_ci_a_skip_fails_with_its_message(pytester, monkeypatch, how):
    monkeypatch.setenv(FORBID_SKIPS, "1")
    result = run(pytester, SKIPS[how].format("needs a teapot"))
    assert has_failed(result)
    assert result.ret in {pytest.ExitCode.TESTS_FAILED, pytest.ExitCode.INTERRUPTED}
    assert "needs a teapot" in result.stdout.str()


@pytest.mark.parametrize(("forbidden", "message"), [("1", "network namespaces need root"), ("", "needs a teapot")])
def test_listed_skips_and_skips_outside_ci_stay_skips(pytester, monkeypatch, forbidden, message):
    monkeypatch.setenv(FORBID_SKIPS, forbidden)
    run(pytester, SKIPS["call"].format(message)).assert_outcomes(skipped=1)


@pytest.mark.filterwarnings("ignore::pytest.PytestUnknownMarkWarning")
@pytest.mark.parametrize("overridden", [False, True])
def test_a_long_mark_must_not_override_those_of_the_parameters(pytester, overridden):
    test = "@pytest.mark.parametrize('seed', [0, pytest.param(1, marks=pytest.mark.long)])\ndef test(seed): ..."
    marks = "@pytest.mark.weekly\n@pytest.mark.long\n" if overridden else ""
    assert has_failed(run(pytester, marks + test)) == overridden


@pytest.mark.filterwarnings("ignore::pytest.PytestUnknownMarkWarning")
@pytest.mark.parametrize(
    ("marks", "is_refused"),
    [
        ("long", True),
        ("parametrize('seed', [pytest.param(0, marks=pytest.mark.long)])", True),
        ("parametrize('seed', [0, pytest.param(1, marks=pytest.mark.long)])", False),
        ("long; weekly", False),
        ("long; law", False),
        ("long; repeats('test_in_ci')", False),
        ("long; repeats('test_misspelt')", True),
        ("long; repeats('test_by_hand')", True),
    ],
)
def test_a_function_that_is_in_no_step_is_refused(pytester, marks, is_refused):
    lines = [
        "@pytest.fixture\ndef seed(): ...",
        "def test_in_ci(): ...",
        "@pytest.mark.long\n@pytest.mark.repeats('test_in_ci')\ndef test_by_hand(): ...",
        *(f"@pytest.mark.{mark}" for mark in marks.split("; ")),
        "def test_planted(seed): ...",
    ]
    result = run(pytester, "\n".join(lines))
    assert has_failed(result) == is_refused
    assert ("no step of CI runs test_planted," in result.stdout.str()) == is_refused


@pytest.mark.filterwarnings("ignore::pytest.PytestUnknownMarkWarning")
def test_half_long_keeps_every_value_of_each_parameter(pytester):
    marks = "@pytest.mark.half_long\n@pytest.mark.parametrize('y', 'abc')\n@pytest.mark.parametrize('x', '01')"
    pytester.makepyfile(f"import pytest\n{marks}\ndef test(x, y): ...")
    items, _ = pytester.inline_genitems("-p", "tests.support.selection", "-p", "no:asyncio")
    in_ci = [item.name for item in items if not item.get_closest_marker("long")]
    assert in_ci == ["test[0-a]", "test[0-c]", "test[1-b]"]


def collect(pytester, part):
    items, _ = pytester.inline_genitems("-p", "tests.support.selection", "-p", "no:asyncio", "--part", part)
    return {
        f"{item.path.parent.name} {item.name.removeprefix('test_')}" for item in items if item in item.session.items
    }


@pytest.mark.filterwarnings("ignore::pytest.PytestUnknownMarkWarning")
def test_each_test_is_in_one_part_unless_it_is_only_long(pytester):
    tests = [f"@pytest.mark.{mark}\ndef test_{mark}(): ..." for mark in ("plain", "quick", "slow")]
    tests.append("@pytest.mark.long\n@pytest.mark.repeats('test_plain')\ndef test_long(): ...")
    tests.append("@pytest.mark.long\n@pytest.mark.weekly\ndef test_weekly(): ...")
    tests.append("@pytest.mark.slow\n@pytest.mark.essential\ndef test_essential(): ...")
    folders = ("unit", "simulation/actors", "simulation/jobs", "integration", "integration/releases")
    for number, folder in enumerate(folders):
        pytester.makepyfile(**{f"tests/{folder}/test_part_{number}": "\n".join(["import pytest", *tests])})
    names = [folder.rpartition("/")[2] for folder in folders]
    assert {part: collect(pytester, part) for part in PARTS} == {
        "quick": {"unit plain", "actors plain", *(f"{name} quick" for name in names)},
        "rest": {"jobs plain", "integration plain", "releases plain"},
        "essential": {f"{name} essential" for name in names},
        "computing": {"actors slow", "jobs slow"},
        "real_time": {"unit slow", "integration slow"},
        "released": {"releases slow"},
        "weekly": {"integration long", "releases long", *(f"{name} weekly" for name in names)},
    }


@pytest.mark.filterwarnings("ignore::pytest.PytestUnknownMarkWarning")
@pytest.mark.parametrize(("mark", "weekly"), [("", set()), ("@pytest.mark.weekly", {"integration put[1]"})])
def test_further_cases_of_an_integration_test_are_weekly_only_with_the_mark(pytester, mark, weekly):
    cases = "@pytest.mark.parametrize('seed', [0, pytest.param(1, marks=pytest.mark.long)])"
    pytester.makepyfile(**{"tests/integration/test_cases": f"import pytest\n{mark}\n{cases}\ndef test_put(seed): ..."})
    assert collect(pytester, "rest") == {"integration put[0]"}
    assert collect(pytester, "weekly") == weekly


@pytest.mark.filterwarnings("ignore::pytest.PytestUnknownMarkWarning")
def test_a_test_that_is_slow_through_its_fixture_is_found(pytester):
    cases = "['sqlite', pytest.param('postgresql', marks=pytest.mark.slow)]"
    pytester.makeconftest(f"import pytest\n@pytest.fixture(params={cases})\ndef database(): ...")
    pytester.makepyfile(**{"tests/integration/test_unmarked": "def test_put(database): ..."})
    assert collect(pytester, "rest") == {"integration put[sqlite]"}
    assert collect(pytester, "real_time") == {"integration put[postgresql]"}


@pytest.mark.filterwarnings("ignore::pytest.PytestUnknownMarkWarning")
@pytest.mark.parametrize("marks", ["@m.quick", "@m.slow\n@m.essential"], ids=["quick", "essential"])
def test_a_mark_that_the_file_does_not_name_is_refused(pytester, marks):
    pytester.makepyfile(**{"tests/integration/test_hidden": f"from pytest import mark as m\n{marks}\ndef test(): ..."})
    result = pytester.runpytest("-p", "tests.support.selection", "-p", "no:asyncio", "--part", "rest")
    assert result.ret == pytest.ExitCode.USAGE_ERROR


@pytest.mark.parametrize("kind", ["simulation", "integration"])
def test_each_capability_has_a_quick_test(kind):
    files = list((ROOT / "tests" / kind).glob("*/test_*.py"))
    sampled = {file.parent.name for file in files if "mark.quick" in file.read_text(encoding="utf-8")}
    unmarked = {f"tests/{kind}/{file.parent.name}/" for file in files if file.parent.name not in sampled}
    assert unmarked == (set(CORE) if kind == "simulation" else {"tests/integration/releases/"})


def test_each_costly_simulation_exists_and_is_of_the_core():
    assert [path for path in COSTLY if not (path.startswith(CORE) and (ROOT / path).is_file())] == []
