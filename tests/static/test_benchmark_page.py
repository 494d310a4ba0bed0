"""The benchmark pages agree with their charts, with the README and with the list of benchmarks."""

from benchmarks import headlines, report
from benchmarks.__main__ import BENCHMARKS


def test_the_charts_and_the_readme_show_the_ratios_of_the_page():
    stale = [path.name for path, text in headlines.derived_files().items() if path.read_text(encoding="utf-8") != text]
    assert not stale, "run: python -m benchmarks --redraw"


def test_every_table_belongs_to_one_benchmark():
    pages = "".join(path.read_text(encoding="utf-8") for path in (report.PAGE, report.SCALE_PAGE, report.METHODS_PAGE))
    assert sorted(name for name, _ in report.SECTION.findall(pages)) == sorted(BENCHMARKS)
