"""Secrets stay out of printed values and of the frames of exceptions."""

from traceback import walk_tb

import pytest

from clusterkit.base.redaction import Hidden, SecretBytes, SecretText, clear_variables, hides_variables


def failure(password):
    try:
        raise ValueError("refused")
    except ValueError as error:
        return error


def variables(error):
    return repr([frame.f_locals for frame, _ in walk_tb(error.__traceback__)])


def test_secrets_keep_their_values_but_are_not_printed():
    options, key, password = Hidden({"cookie": "swordfish"}), SecretBytes(b"key"), SecretText("swordfish")
    assert repr([options, key, password]) == "[<hidden>, <hidden>, <hidden>]"
    assert (str(options), str(key)) == ("<hidden>", "<hidden>")
    assert (options.value, key, str(password)) == ({"cookie": "swordfish"}, b"key", "swordfish")


def test_a_marked_function_keeps_its_result_and_traceback_but_not_its_variables():
    @hides_variables
    def check(password, *, is_valid):
        if not is_valid:
            raise ValueError("refused")
        return len(password)

    assert check("swordfish", is_valid=True) == 9
    with pytest.raises(ValueError, match="refused") as caught:
        check("swordfish", is_valid=False)
    assert caught.traceback[-1].name == "check"
    assert "swordfish" not in repr([entry.locals for entry in caught.traceback[1:]])


def test_the_members_of_a_group_and_their_chains_are_cleared_even_in_a_cycle():
    member, cause, context, kept = (failure("swordfish") for _ in range(4))
    group = ExceptionGroup("several", [ExceptionGroup("nested", [member])])
    member.__cause__, member.__context__, cause.__cause__, context.__context__ = cause, context, group, kept
    clear_variables(group, handled=kept)
    assert ["swordfish" in variables(error) for error in (member, cause, context, kept)] == [False, False, False, True]
