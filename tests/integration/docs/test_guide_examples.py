"""Runs the jobs and actors that the guides only define, and checks what the text says about them."""

import asyncio

from clusterkit import Node, current_job, job
from tests.conftest import COOKIE
from tests.support.pages import ROOT, blocks_of

GUIDES = ROOT / "docs/guides"


def example(guide, words, **names):
    """Run the one block that contains ``words``, without its ``main``, and return its names."""
    [block] = [block for block in blocks_of(GUIDES / guide) if words in block.text]
    names["__name__"] = __name__
    exec(block.compiled(block.text.replace("asyncio.run(main())", "")), names)
    return names


async def test_a_loop_over_the_list_of_a_step_skips_no_order_in_its_retry():
    unpaid, declined, charged = ["order 7", "order 8"], {"order 8"}, []

    async def find_unpaid() -> list[str]:
        return list(unpaid)

    async def charge(order: str) -> None:
        if order in declined:
            declined.remove(order)
            raise ConnectionError(order)
        unpaid.remove(order)
        charged.append(order)

    names = example("job-steps.md", "def charge_all", job=job, current_job=current_job)
    names.update(find_unpaid=find_unpaid, charge=charge)
    async with Node("a@127.0.0.1:0", cookie=COOKIE, database="memory") as node:
        node.jobs.work(names["charge_all"])
        handle = await node.jobs.enqueue(names["charge_all"])
        await handle.result(timeout=60)
    assert charged == ["order 7", "order 8"]


async def test_the_alarms_of_a_mailing_reach_every_address():
    sent = asyncio.Queue()
    names = example("actors-by-key.md", "class Mailing")
    names["send_mail"] = sent.put
    async with asyncio.timeout(60), Node("a@127.0.0.1:0", cookie=COOKIE) as node:
        await node.actors(names["Mailing"]).with_(timeout=60)["news"].add(["ada", "bob", "cy"])
        assert [await sent.get() for _ in range(3)] == ["ada", "bob", "cy"]


async def test_a_field_is_renamed_in_two_releases_and_each_can_be_rolled_back(tmp_path):
    original, first, second = (
        example("actors-by-key.md", words)["Cart"]
        for words in ("# saved for you", "self.counts or self.items", 'old.pop("items", None)')
    )
    for count, release in enumerate([original, first, original, first, second, first, second], 1):
        async with Node("a@127.0.0.1:0", cookie=COOKIE, database=f"sqlite:///{tmp_path}/shop.db") as node:
            assert await node.actors(release).with_(timeout=60)["ada"].add("pear") == count


def test_every_guide_links_to_the_api_reference():
    assert [page.name for page in GUIDES.glob("*.md") if "reference/api.md" not in page.read_text("utf-8")] == []
