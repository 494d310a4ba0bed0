"""How the command line and the dashboard treat the children of ``Node.start_processes``.

A child is listed under its parent. It may block its event loop while it computes, so its silence is a warning and
never a failure (rule 7 for children). Its parent replaces a child that hangs.
"""

from collections.abc import Sequence

from clusterkit.node.admin.replies.ring import MemberState


def is_busy_child(member: MemberState, *, is_silent: bool) -> bool:
    """Return whether a member is a child that seems to compute: it is suspect, or it is alive and has not answered."""
    return "parent" in member and (member["state"] == "suspect" or (member["state"] == "alive" and is_silent))


def under_parents[M: MemberState](members: Sequence[M]) -> list[M]:
    """Return the members with each child after its parent. Children whose parent is not listed come last.

    >>> members = [{"name": "a", "parent": "gone"}, {"name": "b", "parent": "c"}, {"name": "c"}, {"name": "d"}]
    >>> [member["name"] for member in under_parents(members)]
    ['c', 'b', 'd', 'a']
    """
    places = {member["name"]: place for place, member in enumerate(members) if "parent" not in member}

    def order(member: MemberState) -> tuple[int, bool]:
        return places.get(member.get("parent", member["name"]), len(members)), "parent" in member

    return sorted(members, key=order)


def listed_name(member: MemberState, members: Sequence[MemberState]) -> str:
    """Return the name of a member for a table in the order of `under_parents`.

    A child has a dash before its name. If its parent is not among ``members``, the parent's name follows instead.
    """
    if "parent" not in member:
        return member["name"]
    if any(other["name"] == member["parent"] and "parent" not in other for other in members):
        return f"- {member['name']}"
    return f"{member['name']} (child of {member['parent']})"
