from clusterkit.jobs.model.rates import Block, apply_block
from clusterkit.jobs.model.records import Holders

NOTHING = Block("mail", 3, 200.0, [], {}, [])  # its starts are rounded to whole seconds


def test_tokens_are_added_in_order_as_far_as_there_is_room():
    block, holders = NOTHING._replace(wanted=["w/1", "w/2", "w/3"]), Holders(["v/1"], {50.0: 1})
    assert apply_block(block, holders, 49.0) == Holders(["v/1", "w/1"], {50.0: 1})
    assert apply_block(block, holders, 50.0) == Holders(["v/1", "w/1", "w/2"], {})


def test_nothing_is_written_without_room_or_for_a_token_that_is_there():
    block = NOTHING._replace(wanted=["w/1", "w/2"])
    assert apply_block(block, Holders([], {50.0: 4}), 0.0) is None  # a worker with a higher limit has filled it
    assert apply_block(block, Holders(["w/1", "w/2"], {}), 0.0) is None


def test_a_start_counts_from_the_call_of_its_function_and_only_once():
    block = NOTHING._replace(started={"w/1": 10.0, "w/2": 11.5})
    once = apply_block(block, Holders(["w/1", "w/2", "w/3"], {}), 30.0)
    assert once == Holders(["w/3"], {210.0: 1, 212.0: 1})
    assert apply_block(block, once, 31.0) == once


def test_an_unused_token_makes_room_in_its_own_block():
    block = NOTHING._replace(wanted=["w/2"], unused=["w/1"])
    assert apply_block(block, Holders(["w/1"], {50.0: 2}), 0.0) == Holders(["w/2"], {50.0: 2})


def test_giving_back_a_missing_token_still_writes():
    assert apply_block(NOTHING._replace(unused=["w/1"]), Holders([], {}), 0.0) == Holders([], {})
