"""The rule that a guide shows what its examples print."""

from dataclasses import replace

from tests.support.pages import Block


def with_required_output(block: Block) -> Block:
    """An example of a guide prints exactly what the ``text`` block after it shows, and without one nothing."""
    return replace(block, prints=block.prints or "") if block.page.parent.name == "guides" else block
