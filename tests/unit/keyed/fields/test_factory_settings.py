"""A setting that a factory puts into a saved field is named in a warning."""

from functools import partial

from clusterkit.keyed.fields.schema import Schema


class Billing:
    plan: str

    def __init__(self, api_key="sk-secret", region="north"):
        self.api_key, self.region = api_key, region
        self._token, self.plan, self.invoices, self.total = "private", "free", [], 0


def test_one_warning_has_the_undeclared_names_and_both_remedies_but_no_value():
    (warning,) = Schema(Billing, partial(Billing)).take_warnings()
    assert all(part in warning for part in ("Billing", "saves api_key, region with", " _,", "annotation"))
    assert not any(value in warning for value in ("sk-secret", "north"))


def test_there_is_none_without_a_factory_or_without_values():
    assert Schema(Billing, Billing).take_warnings() == Schema(Billing, partial(Billing, "", None)).take_warnings() == []
