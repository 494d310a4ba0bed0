"""Validates a pydantic model again from its field values, which are not always the input that the model expects.

- A field such as ``Base64Str`` or ``Json`` holds the decoded value, so it is encoded again.
- Fields are given by name. A model's own ``__init__``, or a validator that reads the input, may need their aliases.
"""

import sys
from collections.abc import Container, Iterable, Iterator
from contextlib import suppress
from types import GenericAlias
from typing import Annotated, Any, get_type_hints

from clusterkit.core.values.hints import is_alias, walk


class ModelInput:
    """Builds the objects of one model class, whose annotations have been resolved."""

    def __init__(self, kind: Any) -> None:
        self._kind = kind
        self._aliases: dict[str, str] = {}
        self._encoders: dict[str, Any] = {}
        for name, field in kind.__pydantic_fields__.items():
            choices = getattr(field.validation_alias, "choices", [field.validation_alias])
            if (alias := next((choice for choice in choices if type(choice) is str), name)) != name:
                self._aliases[name] = alias
            try:
                if any(map(_is_decoder, _parts_of(field))):
                    adapter = sys.modules["pydantic"].TypeAdapter
                    self._encoders[name] = adapter(
                        GenericAlias(tuple, (_hint_of(field),)), config={"arbitrary_types_allowed": True}
                    )
            except OSError:  # pydantic could not import a module, which the next use tries again
                raise
            except Exception:  # noqa: BLE001, S112 - a name is not defined, or the annotation works only in its model
                continue

    def validate(self, values: dict[str, Any]) -> Any:
        """Return the model. Raises whatever its validation raises."""
        if not self._encoders:
            return self._by_name_or_alias(values)
        encoded = {}
        for name in self._encoders.keys() & values.keys():
            with suppress(Exception):  # it has another type, so the model decides
                [encoded[name]] = self._encoders[name].dump_python((values[name],), round_trip=True, warnings="error")
        model = self._by_name_or_alias(values | encoded)
        vars(model).update({name: values[name] for name in encoded})  # JSON has no infinity, for example
        return model

    def _by_name_or_alias(self, values: dict[str, Any]) -> Any:
        given = values["root"] if self._kind.__pydantic_root_model__ else values
        try:
            model = self._kind.model_validate(
                given,
                by_name=True,
                by_alias=not values.keys() <= self._kind.__pydantic_fields__.keys() and prepares_input(self._kind),
            )  # an unknown key may be a former name, which `former_names` leaves to such a model
        except Exception:
            if (model := self._by_alias(values)) is None:
                raise
            return model
        if self._aliases and self._kind.__pydantic_custom_init__:  # it validates with the model's own settings
            taken = model.__pydantic_fields_set__ - (model.__pydantic_extra__ or {}).keys()
            if not (self._aliases.keys() & values.keys()) <= taken and (other := self._by_alias(values)) is not None:
                return other
        return model

    def _by_alias(self, values: dict[str, Any]) -> Any:
        if self._aliases or self._kind.__pydantic_root_model__:
            given = {self._aliases.get(name, name): value for name, value in values.items()}
            with suppress(Exception):  # the first error is reported
                is_root = self._kind.__pydantic_root_model__
                return self._kind.model_validate(values["root"] if is_root else given, by_name=True, by_alias=True)
        return None


def _hint_of(field: Any) -> Any:
    return Annotated[field.annotation, None, *field.metadata]


def _parts_of(field: Any) -> Iterator[Any]:
    """Yield the types and the metadata of a field, except those inside models and dataclasses, which arrive built."""
    return walk(_hint_of(field), _inside)


def _inside(kind: Any) -> Iterable[Any]:
    if isinstance(kind, type) and issubclass(kind, (dict, tuple)):
        return get_type_hints(kind, include_extras=True).values()
    return [kind.__value__] if is_alias(kind) else []


def _is_decoder(part: Any) -> bool:
    types = sys.modules["pydantic.types"]
    return part is types.Json or isinstance(part, (types.Json, types.EncodedStr, types.EncodedBytes))


def input_names(kind: Any) -> dict[str, str]:
    """Return a map from each key that the JSON of a model or dataclass may have to the attribute for that key."""
    names = {name: name for name in getattr(kind, "__dataclass_fields__", ())}
    for name, field in (getattr(kind, "__pydantic_fields__", {}) | getattr(kind, "model_computed_fields", {})).items():
        alias = getattr(field, "validation_alias", field.alias)
        for choice in (name, *getattr(alias, "choices", [alias or name])):
            names[choice if isinstance(choice, str) else choice.path[0]] = name
    return names


def former_names(kind: Any, sent: Container[str]) -> dict[str, str]:
    """Return the missing fields of a pydantic class by the alias under which each was ``sent``.

    A model that `prepares_input` has none: its own code may convert them, and `ModelInput` then tries the aliases.
    """
    fields = getattr(kind, "__pydantic_fields__", {})
    aliases = {  # the first of its choices comes last, and so wins
        name: alias
        for name, field in fields.items()
        for alias in reversed(getattr(field.validation_alias, "choices", [field.validation_alias]))
        if name not in sent and type(alias) is str and alias in sent and alias not in fields
    }
    if aliases and hasattr(kind, "model_config") and prepares_input(kind):
        return {}
    return {alias: name for name, alias in aliases.items()}


def prepares_input(model: Any) -> bool:
    """Return whether a model's own code sees its input before its fields do."""
    decorators = model.__pydantic_decorators__
    is_prepared = any(validator.info.mode != "after" for validator in decorators.model_validators.values())
    is_custom = model.__pydantic_custom_init__ or any(map(_has_own_schema, model.__mro__))
    return bool(is_prepared or is_custom or decorators.root_validators or decorators.validators)


def prepares_field(model: Any, name: str) -> bool:
    """Return whether a field may accept other input than its type does."""
    validators = [validator.info for validator in model.__pydantic_decorators__.field_validators.values()]
    if any(validator.mode != "after" and {name, "*"} & {*validator.fields} for validator in validators):
        return True
    return model.model_config.get("coerce_numbers_to_str") or any(map(_converts, _parts_of(model.model_fields[name])))


def _has_own_schema(base: type) -> bool:
    return "__get_pydantic_core_schema__" in vars(base) and base.__module__ != "pydantic.main"


def _converts(part: Any) -> bool:
    """Return whether a part of a field's annotation may make pydantic accept other input.

    A constraint does not count, because it only narrows the accepted input.
    """
    if isinstance(part, type) and issubclass(part, sys.modules["pydantic"].BaseModel):
        return False
    return any(hasattr(part, name) for name in ("__get_pydantic_core_schema__", "coerce_numbers_to_str", "metadata"))
