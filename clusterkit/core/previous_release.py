"""Lists everything that exists only for a ring with members, clients or commands of the previous release, 0.12.

The next release deletes each of these cases, and raises `OLDEST`. Every place that applies one has a comment of the form
``previous_release: NAME``, and `tests/static/test_previous_release.py` compares those comments with this list. Code
that reads stored data is not listed, because it stays.

``unmarked handshake``
    The handshake of 0.12 does not carry the release, so a member asks such a peer with ``ping``.
``follows copies``
    0.12 keeps the identity of a replaced database for as long as some member's record lacks ``follows_copies``.
"""

from clusterkit.core.text import version_numbers

OLDEST = "0.12"
"""The oldest release whose members may be in one ring with this one."""


def why_too_old(name: str, version: str) -> str:
    """Return why the node ``name`` is refused for its version, with the upgrade step; empty if it is not refused.

    >>> why_too_old("shop-2", "0.12.0")
    ''
    """
    if version_numbers(version) >= version_numbers(OLDEST):
        return ""
    return f"node {name!r} runs clusterkit {version}: upgrade all members to {OLDEST} first, or stop them all"
