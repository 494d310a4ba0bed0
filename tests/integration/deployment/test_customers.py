"""The checks of the shop's load accept what a correct shop may answer, and nothing else."""

import pytest

from tests.integration.deployment.customers import Cart


def lines(*notes):
    return [{"number": number, "note": note} for number, note in enumerate(notes, 1)]


@pytest.fixture
def cart():
    cart = Cart()
    for executed in ("yes", "maybe", "no"):
        cart.added(executed, executed)
    return cart


def test_a_line_without_an_answer_may_appear_later_but_must_then_stay(cart):
    cart.check(lines("yes"))
    cart.check(lines("yes", "maybe"))
    with pytest.raises(AssertionError, match="missing"):
        cart.check(lines("yes"))


@pytest.mark.parametrize(
    ("notes", "complaint"), [(["maybe"], "missing"), (["yes", "yes"], "twice"), (["yes", "no"], "refused")]
)
def test_a_wrong_cart_is_noticed(cart, notes, complaint):
    with pytest.raises(AssertionError, match=complaint):
        cart.check(lines(*notes))


def test_a_cart_from_before_a_checkout_is_stale(cart):
    cart.checked_out("yes")
    cart.check([])
    with pytest.raises(AssertionError, match="returned"):
        cart.check(lines("yes"))
