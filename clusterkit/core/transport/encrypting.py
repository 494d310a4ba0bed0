"""Applies ``Config.encryption``. The package ``cryptography`` is imported only for a node or a client."""

from collections.abc import Callable
from contextlib import suppress

from clusterkit.core.wire.proof import SHARE_SIZE, Encryption, Share
from clusterkit.errors import ConfigError
from clusterkit.runtime import entropy

_OLDEST = 43  # release of cryptography; with 42.0.0, a short record takes ten times as long
_NEEDS = "this process requires encryption, which needs the package cryptography"
_CANNOT_WORK = (
    "It cannot work in a second subinterpreter: under mod_wsgi, set `WSGIApplicationGroup %{GLOBAL}`."
    " In FIPS mode, give all members and clients tls=, which does not need the package."
    " Otherwise reinstall it, or set CLUSTERKIT_ENCRYPTION=off if the traffic may be readable"
)


def encryption_of(setting: str, *, has_tls: bool) -> Encryption | None:
    """Return how this side encrypts its records, or None if it does not.

    Raises `ConfigError` if ``cryptography`` does not work, unless TLS encrypts the connections anyway.
    """
    if setting == "off":
        return None
    try:
        _new_share()  # to fail at the start, and not in a handshake
    except ConfigError:
        if has_tls and setting != "required":
            return None
        raise
    return Encryption(_new_share, is_required=setting == "required")


def load_ciphers(setting: str = "") -> None:
    """Import what a node will need, so that the workers of a preloading server share it. Its start reports errors."""
    if setting != "off":
        with suppress(ConfigError):
            _new_share(random=bytes)  # never used, so zeros will do


def _new_share(random: Callable[[int], bytes] = entropy) -> Share:
    """Return a fresh key share. Raises `ConfigError` if ``cryptography`` is missing, too old or cannot work here."""
    try:
        from cryptography import __version__  # noqa: PLC0415

        if int(__version__.partition(".")[0]) >= _OLDEST:
            from clusterkit.core.wire.encryption import X25519Share  # noqa: PLC0415

            return X25519Share(random(SHARE_SIZE))
        problem = f"found {__version__}"
    except ModuleNotFoundError as error:
        problem = str(error)
    except KeyboardInterrupt, SystemExit:
        raise
    except BaseException as error:  # noqa: BLE001 - a broken installation raises anything, even Rust's PanicException
        raise ConfigError(f"{_NEEDS}, but it failed with {error!r}. {_CANNOT_WORK}") from None
    raise ConfigError(f"{_NEEDS} {_OLDEST} or later ({problem}): pip install -U cryptography")
