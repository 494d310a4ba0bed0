"""``clusterkit store create``, the advice for a first start with missing machines."""

import pytest

from tests.integration.support.store_members import RefusedError, member_processes

pytestmark = pytest.mark.slow


async def test_the_command_that_the_error_advises_creates_the_store(tmp_path):
    async with member_processes(tmp_path, expected_machines=3) as members:
        await members.start("a", call_timeout=0.5)
        with pytest.raises(RefusedError, match="`clusterkit store create`"):
            await members.ask("a", "put", "carts", {"ada": 1})
        assert (await members.command("a", "store", "create")).data == {"created": True}
        assert (await members.command("a", "store", "put", "carts", "ada", "1")).code == 0
        assert "exists already" in (await members.command("a", "-o", "table", "store", "create")).text
