"""Validates a pydantic model again from the values of its fields, which are not always the input that it expects.

- A field such as ``Base64Str`` or ``Json`` holds the decoded value, so it is encoded again.
- Fields are given by name. A model's own ``__init__``, or a validator that reads the input, may need their aliases.
"""

import sys
from collections.abc import Iterator
from contextlib import suppress
from typing import Annotated, Any, get_args, get_origin, get_type_hints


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
            hint = Annotated[field.annotation, None, *field.metadata]  # type: ignore[name-defined]
            with suppress(Exception):  # a name is not defined, or the annotation works only in its model
                if any(map(_is_decoder, parts_of_hint(hint))):
                    adapter = sys.modules["pydantic"].TypeAdapter
                    self._encoders[name] = adapter(tuple[hint], config={"arbitrary_types_allowed": True})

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
            model = self._kind.model_validate(given, by_name=True, by_alias=False)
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


def parts_of_hint(hint: Any) -> Iterator[Any]:
    """Yield the types and the metadata in an annotation, except those of models and dataclasses, which arrive built."""
    waiting, seen = [hint], set()
    for part in waiting:
        yield part
        waiting += get_args(part)
        if id(kind := get_origin(part) or part) not in seen:
            seen.add(id(kind))
            if isinstance(kind, type) and issubclass(kind, dict | tuple):
                waiting += get_type_hints(kind, include_extras=True).values()
            elif type(kind).__name__ == "TypeAliasType":
                waiting.append(kind.__value__)


def _is_decoder(part: Any) -> bool:
    types = sys.modules["pydantic.types"]
    return part is types.Json or isinstance(part, (types.Json, types.EncodedStr, types.EncodedBytes))
