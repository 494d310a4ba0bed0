from clusterkit.core.text import counted, one_line, span


def test_no_text_begins_a_second_line_or_moves_the_cursor() -> None:
    assert one_line("no\r\nERROR forged\x1b[2J\u2028x\ty") == "no ERROR forged?[2J x y"


def test_durations_and_counts():
    durations = {None: "-", 0.001: "1.0ms", 0.5: "500ms", 1: "1.0s", 60: "1m00s", 3_600: "1h00m", 86_400: "1d0h"}
    assert {seconds: span(seconds) for seconds in durations} == durations
    assert [counted(count, "key") for count in range(3)] == ["0 keys", "1 key", "2 keys"]
