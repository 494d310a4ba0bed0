"""Parsing of `tasks.toml`, and its error messages."""

import tomllib

import pytest

from clusterkit.errors import ConfigError
from clusterkit.portal.scheduler.tasks import Task, read_tasks


def test_all_keys_are_read() -> None:
    text = """
        [resize]
        command = ["python", "-m", "resize", "a b"]
        directory = "/srv"
        environment = {LEVEL = "info", SIZE = 4}
        restart = "on-failure"
        stop_timeout = 3
        give_up = false

        [mail]
        command = "sh -c 'echo $HOME'"
    """
    assert read_tasks(tomllib.loads(text)) == {
        "resize": Task(
            ("python", "-m", "resize", "a b"),
            "/srv",
            {"LEVEL": "info", "SIZE": "4"},
            "on-failure",
            stop_timeout=3.0,
            give_up=False,
        ),
        "mail": Task(("sh", "-c", "echo $HOME")),
    }


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "tasks.toml has no tasks: write a [table] for each, with its command"),
        ('command = "x"', "tasks.toml: command comes before the first [task]: write it below the name of its task"),
        ('resize = "x"', "task 'resize' must be a table: write [resize], and below it for example command = "),
        ('["a b"]\ncommand = "x"', "tasks.toml: the name of a task 'a b' has ' ' in it"),
        ('[t]\ncomand = "x"', "task 't' has an unknown key 'comand': did you mean command?"),
        (
            '[t]\nuser = "x"',
            "task 't' has an unknown key 'user': the keys are command, directory, environment, restart",
        ),
        ('[user.login]\ncommand = "x"', 'needs quotes: write ["user.login"]'),
        ('[t]\ncommand = "a"\nenvironment = {a.b = "1"}', "environment.a is a table: put a name with dots in quotes"),
        ('[t]\nrestart = "never"', "task 't' has no command: for example"),
        ("[t]\ncommand = 3", "task 't': command is 3: it must be a string or a list of strings"),
        ('[t]\ncommand = ["a", 3]', "task 't': command, part 2 is 3: it must be a string in quotes"),
        ('[t]\ncommand = "echo \'a"', "task 't': command is \"echo 'a\": no closing quotation"),
        ('[t]\ncommand = " "', "task 't': command is empty"),
        ('[t]\ncommand = "sleep\\u00a05"', "task 't': command has a special space, U+00A0: type an ordinary one"),
        ('[t]\ncommand = [""]', "task 't': command is empty"),
        ('[t]\ncommand = "a\\u0000"', "task 't': command contains a NUL character"),
        ('[t]\ncommand = "a"\ndirectory = 1', "task 't': directory is 1: it must be a string in quotes"),
        ('[t]\ncommand = "a"\nenvironment = "A=1"', "task 't': environment is 'A=1': it must be a table"),
        ('[t]\ncommand = "a"\nenvironment = {"A=B" = "1"}', "task 't': environment has a variable 'A=B'"),
        (
            '[t]\ncommand = "a"\nenvironment = {A = true}',
            "task 't': environment.A is True: it must be a string in quotes",
        ),
        ('[t]\ncommand = "a"\nrestart = "often"', "restart is 'often': it must be one of always, on-failure, never"),
        ('[t]\ncommand = "a"\nstop_timeout = "5s"', "stop_timeout is '5s': it must be a number of seconds, 0 or more"),
        ('[t]\ncommand = "a"\nstop_timeout = inf', "stop_timeout is inf: it must be a number of seconds, 0 or more"),
        ('[t]\ncommand = "a"\nstop_timeout = -1', "stop_timeout is -1: it must be a number of seconds, 0 or more"),
        ('[t]\ncommand = "a"\ngive_up = "false"', "task 't': give_up is 'false': it must be true or false"),
        ('[t]\ncommand = "a"\ngive_up = 0', "task 't': give_up is 0: it must be true or false"),
    ],
)
def test_invalid_task_file_is_rejected_with_location_and_reason(text: str, message: str) -> None:
    with pytest.raises(ConfigError) as raised:
        read_tasks(tomllib.loads(text))
    assert message in str(raised.value)
