import pytest

from clusterkit.base.text import counted, one_line, quoted, span, utf8_size


def test_one_line_removes_line_breaks_and_control_characters() -> None:
    assert one_line("no\r\nERROR forged\x1b[2J\u2028x\ty") == "no ERROR forged?[2J x y"


def test_durations_and_counts_are_formatted():
    durations = {None: "-", 0.001: "1.0ms", 0.5: "500ms", 1: "1.0s", 60: "1m00s", 3_600: "1h00m", 86_400: "1d0h"}
    assert {seconds: span(seconds) for seconds in durations} == durations
    assert [counted(count, "key") for count in range(3)] == ["0 keys", "1 key", "2 keys"]


@pytest.mark.parametrize("value", ["", "ada", "é" * 79, "\n" * 81, bytes(1_000), bytearray(1_000), None, [1] * 100])
def test_a_quoted_value_is_the_start_of_its_repr(value):
    assert quoted(value) == f"{value!r:.80}"


@pytest.mark.parametrize("count", [0, 1, 16_384, 16_385, 100_000])
def test_the_size_of_a_string_is_that_of_its_encoding(count):
    assert utf8_size("aé€😀" * count) == 10 * count
    with pytest.raises(UnicodeEncodeError):
        utf8_size("aé€😀" * count + "\ud800")
