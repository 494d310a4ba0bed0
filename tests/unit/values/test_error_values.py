"""An error from another node, and the stored error of a step, keep the classes of their values."""

import subprocess
import sys
from base64 import b64decode
from functools import cached_property
from http import HTTPStatus

import pytest

from clusterkit import MessageTooLarge
from clusterkit.core.kernel.exceptions import pack_exception, unpack_exception
from clusterkit.core.values.exceptions import tags
from clusterkit.core.values.exceptions.classes import describe
from clusterkit.core.values.payload import encode
from clusterkit.jobs.running.step_failures import Packer, unpack_failure
from tests.unit.values import error_samples
from tests.unit.values.error_samples import PARIS, VALUES, DeclinedError, Reason, Rights, declined


def sent(error, limit=1 << 20):
    return unpack_exception(pack_exception(error, limit))


def stored(error, limit=1 << 20):
    return unpack_failure(Packer(limit).pack(error))


both_ways = pytest.mark.parametrize("copy", [sent, stored])


@both_ways
@pytest.mark.parametrize("value", VALUES, ids=repr)
def test_arguments_and_attributes_keep_their_classes(copy, value):
    again = copy(copy(declined("no", value, reason=value)))
    assert type(again) is DeclinedError
    assert repr((again.args, again.reason)) == repr((("no", value), value))


def test_a_value_that_is_stored_whole_is_not_reported_as_lost():
    packer = Packer(1 << 20)
    packer.pack(declined(reasons=[Reason.STOLEN], socket=object()))
    assert packer.lost == ["socket"]


@both_ways
@pytest.mark.parametrize("value", [object(), bytes(2 << 20)], ids=["unsendable", "too large"])
def test_a_default_of_the_class_never_stands_in(copy, value):
    assert copy(copy(declined(reason=value))).reason is not DeclinedError.reason


class LazyError(Exception):
    marker = object()

    @cached_property
    def lock(self):
        return object()


def test_an_attribute_that_the_class_gives_again_is_not_replaced():
    error = LazyError()
    error.marker, _ = LazyError.marker, error.lock
    again = sent(error)
    assert (again.marker, type(again.lock)) == (LazyError.marker, object)


def test_a_class_that_is_missing_affects_only_its_value(monkeypatch):
    error = declined(reason=Reason.STOLEN, stage=error_samples.Stage.PAYING, status=HTTPStatus.GONE)
    packed = pack_exception(error)
    monkeypatch.delattr(error_samples, "Reason")
    monkeypatch.delattr(error_samples, "Stage")
    again = unpack_exception(packed)
    assert (again.reason, repr(again.stage)) == ("<not sent>", "'paying'")
    assert again.status is HTTPStatus.GONE


@both_ways
def test_values_that_fit_only_without_their_classes_are_kept(copy):
    assert copy(declined(codes=[HTTPStatus.GONE] * 3_000), 48 << 10).codes == [410] * 3_000


DJANGO = """
import django
from django.conf import settings
settings.configure()
django.setup()

from django import forms
from django.core.exceptions import ValidationError
from django.utils.translation import gettext_lazy
from tests.unit.values.test_error_values import sent, stored

class Signup(forms.Form):
    name = forms.CharField(max_length=2)
    email = forms.EmailField()

form = ValidationError(Signup({"name": "Ada"}).errors.as_data())
percent = ValidationError(gettext_lazy("%(user)s has 100%%"), code="full", params={"user": Signup})
for error in form, percent, ValidationError("5%"), ValidationError(["one", percent]):
    for copy in sent, stored:
        again = copy(copy(error))
        assert (type(again), str(again), again.messages) == (ValidationError, str(error), error.messages), again
        assert getattr(again, "message_dict", None) == getattr(error, "message_dict", None)
assert sent(form).error_dict["name"][0].code == "max_length"
assert (again := sent(percent)).error_list[0] is again
"""


def test_a_validation_error_of_django_keeps_its_messages():
    pytest.importorskip("django")
    done = subprocess.run(
        [sys.executable, "-c", DJANGO], capture_output=True, text=True, check=False
    )  # for its settings
    assert done.returncode == 0, done.stderr


@pytest.mark.stored
def test_the_sample_of_a_step_failure_with_typed_values_is_readable():
    """Never regenerate the sample."""
    error = unpack_failure(b64decode(SAMPLE))
    assert error.args == ([Reason.STOLEN, Rights.READ | Rights.WRITE],)
    assert error.errors == [error]
    assert (error.at.isoformat(), error.at.tzinfo, error.at.fold) == ("2026-10-25T02:30:00+01:00", PARIS, 1)


SAMPLE = """
h6djbGFzc2VzktktdGVzdHMudW5pdC52YWx1ZXMuZXJyb3Jfc2FtcGxlczpEZWNsaW5lZEVycm9ysmJ1aWx0aW5zOkV4Y2VwdGlvbqR0ZXh02SxbPFJl
YXNvbi5TVE9MRU46IDI+LCA8UmlnaHRzLlJFQUR8V1JJVEU6IDM+XaRhcmdzkZOncmVtYWluc6RsaXN0gKphdHRyaWJ1dGVzgqJhdJKmdGFnZ2Vkkqhk
YXRldGltZbkyMDI2LTEwLTI1VDAyOjMwOjAwKzAxOjAwpmVycm9yc5OncmVtYWluc6RsaXN0gKVub3Rlc5CldHlwZWSDp2FyZ3NbMF3EbZKkbGlzdJKS
pGVudW2S2SZ0ZXN0cy51bml0LnZhbHVlcy5lcnJvcl9zYW1wbGVzLlJlYXNvbqZTVE9MRU6SpGVudW2S2SZ0ZXN0cy51bml0LnZhbHVlcy5lcnJvcl9z
YW1wbGVzLlJpZ2h0cwOiYXTEPJKmbW9tZW50kpKoZGF0ZXRpbWW5MjAyNi0xMC0yNVQwMjozMDowMCswMTowMK4xLEV1cm9wZS9QYXJpc6ZlcnJvcnPE
EJKkbGlzdJGSpml0c2VsZsClcGFydHOQ
"""


@both_ways
def test_an_error_that_holds_itself_holds_its_copy(copy):
    error = declined()
    error.errors = [error]
    again = copy(error)
    assert again.errors == [again]


def test_an_error_with_arguments_that_could_never_be_printed_is_described_as_too_large():
    value = ["abc"]
    for _ in range(40):
        value = [value, value]
    kind = type(describe(ValueError(value)).error)  # a failed assertion must not show the value
    assert kind is MessageTooLarge


def test_a_typed_value_never_replaces_an_attribute_that_all_errors_have():
    state, packed = {}, encode(tags.add_tags(Reason.STOLEN, typed=True))
    tags.unpack_typed({"__class__": packed, "reason": packed}, [], state)
    assert state == {"reason": Reason.STOLEN}


@pytest.mark.parametrize(("text", "params"), [("%(user)s has 100%%", {"user": "Ada"}), ("Ada has 100%", None)])
def test_a_lazy_message_of_django_arrives_as_its_text(text, params):
    lazy = pytest.importorskip("django.utils.functional").lazystr
    error = pytest.importorskip("django.core.exceptions").ValidationError(lazy(text), params=params)
    again = sent(error)
    assert (type(again.message), again.messages) == (str, ["Ada has 100%"])
