"""Which releases may be in one ring with this one."""

from clusterkit.base.previous_release import OLDEST, why_too_old


def test_only_a_node_before_the_oldest_release_is_told_to_upgrade():
    assert [why_too_old("shop", version) for version in (f"{OLDEST}.0", "0.100.0")] == ["", ""]
    assert all(part in why_too_old("shop", "0.9.3") for part in ("'shop'", "0.9.3", OLDEST))
