"""32 members in four processes start together and write at once. With ``-s`` the slowest first put is printed."""

import pytest

from tests.integration.store.crowd_app import PER_PROCESS, SIZE
from tests.integration.support.store_members import member_processes


@pytest.mark.long
@pytest.mark.parametrize("kind", ["group", "seeds"])
async def test_all_first_puts_succeed_in_one_store(tmp_path, monkeypatch, kind):
    monkeypatch.setenv("CLUSTERKIT_LOCAL_DIR", str(tmp_path / "group"))
    (written := tmp_path / "written").mkdir()
    async with member_processes(tmp_path) as members:
        argument = {"seed": members.address("m0") if kind == "seeds" else "", "written": str(written)}
        children = [
            await members.processes.start(f"p{n}", "tests.integration.store.crowd_app:serve", argument | {"process": n})
            for n in range(SIZE // PER_PROCESS)
        ]
        seconds = []
        for number in range(SIZE):
            report = await children[number // PER_PROCESS].reported(f"member {number}", timeout=240)
            assert report[f"member {number}"] == list(range(SIZE))
            seconds.append(report["seconds"])
        assert [report for child in children for report in child.reports if "event" in report] == []
    print(f"\nthe slowest first put took {max(seconds):.2f} s")
