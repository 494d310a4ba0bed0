"""Exceptions of real code cross nodes: class, text and public attributes arrive, and the link stays."""

import gc
import importlib
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from clusterkit import GenServer, LinkDown, call
from clusterkit.core.kernel.exceptions import pack_exception, unpack_exception
from tests.conftest import NodeFactory
from tests.integration.actors.actor_locations import place_of
from tests.integration.actors.real_errors import CASES, fail, prepare

ROOT = Path(__file__).parents[3]
SIMPLE = (type(None), bool, int, float, str, bytes)
OF_ALL = {*dir(BaseException), "executed"}


class Failing(GenServer):
    def __init__(self, folder: Path) -> None:
        self.folder = str(folder)
        self.raised: BaseException | None = None

    @call
    async def run(self, number: int) -> None:
        try:
            fail(CASES[number], self.folder)
        except Exception as error:
            self.raised = error
            raise


def is_simple(value: Any) -> bool:
    if isinstance(value, list | tuple):
        return all(map(is_simple, value))
    if isinstance(value, dict):
        return all(type(key) is str and is_simple(each) for key, each in value.items())
    return type(value) in SIMPLE


def value_of(error: BaseException, name: str) -> Any:
    try:
        return getattr(error, name)
    except Exception:
        return None


def public(error: BaseException) -> dict[str, Any]:
    """Return the public attributes of an exception that consist of simple values."""
    found = {}
    for name in {*dir(type(error)), *vars(error)} - OF_ALL:
        value = None if name.startswith("_") else value_of(error, name)
        if value is not None and is_simple(value):
            found[name] = value
    return found


@pytest.mark.filterwarnings("ignore::ResourceWarning")
@pytest.mark.slow
async def test_200_exception_types_arrive_with_their_text_and_attributes(
    start_node: NodeFactory, tmp_path: Path
) -> None:
    prepare(tmp_path)
    place = await place_of(start_node, "there")
    lost: list[LinkDown] = []
    place.asker.on(LinkDown, lost.append)
    actor = Failing(tmp_path)
    ref = (await place.start(actor, "failing")).with_(timeout=60.0)  # a program may import a large library first
    kinds, wrong = set(), []
    for number, program in enumerate(CASES):
        with pytest.raises(Exception) as caught:
            await ref.call(Failing.run, number)
        there, here = actor.raised, caught.value
        assert there is not None, program
        kinds.add(type(there))
        assert isinstance(here, type(there)), program
        assert type(here).__qualname__ == type(there).__qualname__, program
        assert str(here) == str(there), program
        carried = public(there)
        arrived = {name: value_of(here, name) for name in carried}
        if arrived != carried:
            wrong.append(
                (program, {name: (carried[name], arrived[name]) for name in carried if arrived[name] != carried[name]})
            )
        actor.raised = None
    assert wrong == []
    assert len(kinds) >= 200
    assert lost == []
    gc.collect()  # close the sockets that the programs leaked while ResourceWarning is still ignored


BANK = """
import sys
from clusterkit.core.kernel.exceptions import pack_exception, unpack_exception


class NoFunds(Exception):
    pass


if __name__ == "__main__":
    try:
        raise unpack_exception(bytes.fromhex(sys.argv[1]))
    except NoFunds as error:
        print(pack_exception(error).hex())
"""


@pytest.mark.parametrize(
    ("script", "module"), [(["lone_bank.py"], "lone_bank"), (["-m", "old_shop.bank"], "old_shop.bank")]
)
def test_a_script_and_its_importers_catch_each_others_exceptions(
    script: list[str], module: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "old_shop").mkdir()
    for path in (tmp_path / "lone_bank.py", tmp_path / "old_shop" / "bank.py"):
        path.write_text(BANK)
    monkeypatch.syspath_prepend(tmp_path)
    bank = importlib.import_module(module)
    command = [sys.executable, *script, pack_exception(bank.NoFunds(5)).hex()]
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    done = subprocess.run(
        command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=60, check=True
    )
    with pytest.raises(bank.NoFunds, match="5"):
        raise unpack_exception(bytes.fromhex(done.stdout))
