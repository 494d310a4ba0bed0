"""Find the bearer token of a Transfer's HTTP interface.

As with the cookie, there is no option for the token itself, and a file that other users can read is rejected.
"""

from collections.abc import Mapping

from clusterkit.cli.ask.failure import ExitCode, Failure
from clusterkit.core.checks import check_token
from clusterkit.errors import ConfigError
from clusterkit.transport.secret_files import read_cookie

VARIABLE, FILE_VARIABLE = "CLUSTERKIT_HTTP_TOKEN", "CLUSTERKIT_HTTP_TOKEN_FILE"
_KEYGEN = "use `clusterkit keygen FILE` to create one"


def find_token(file: str | None, environ: Mapping[str, str]) -> str | None:
    """Read the token from ``file``, or else from one of the two variables. Raises `Failure`.

    An empty variable is an error, because a server would otherwise start without protection after a mistake in a script.
    """
    if file is None and VARIABLE in environ:
        return _checked(environ[VARIABLE], VARIABLE)
    if (file := environ.get(FILE_VARIABLE) if file is None else file) is None:
        return None
    try:
        content, mode = read_cookie(file)
    except OSError as error:
        raise _refused(f"cannot read the token file {file!r}: {error.strerror or error}", _KEYGEN) from None
    if mode:
        raise _refused(f"other users can read or write the token file {file} (mode {mode})", "use chmod 600 on it")
    return _checked(content.decode("utf-8-sig", "replace"), file)


def _checked(token: str, source: str) -> str:
    try:
        return check_token(token.strip())
    except ConfigError as error:
        raise _refused(f"invalid token in {source}: {error}", _KEYGEN) from None


def _refused(message: str, hint: str) -> Failure:
    return Failure(ExitCode.COOKIE, "token", message, hint)
