"""Restores the fields of an actor from a saved state, which another version of the program may have written. Pure.

These rules apply to the fields of the actor, and to the fields of the dataclasses and pydantic models inside them:

- A field that the saved state lacks gets its default.
- A saved field that the class lacks is saved again unchanged, because a later version of the program may have written
  it.
- A value is checked against its annotation only if the annotation has changed, so a version of a program can always
  read what it has saved. A class that has moved to another module is no change.
- A field that gets its first annotation keeps the types of its values, unless that annotation names other classes.
- If the actor has a ``migrate`` method, it is called for unknown fields and for values that do not fit.

A value that does not fit a changed `TypedDict` or `NewType` is loaded with a warning if there is no ``migrate``, so
that stored states with such values stay usable. The checksum of its definitions is then not saved, so that it is
checked again. A stored state may record nothing about the keys of a `TypedDict`; then it is checked once. If
``migrate`` raises for such a state, it is loaded with a warning.
"""

from collections.abc import Callable, Mapping
from contextlib import suppress
from copy import deepcopy
from itertools import cycle
from typing import Any, Union, get_args, get_origin
from zlib import crc32

from clusterkit.base.foreign_errors import name_of, text_of
from clusterkit.base.stored_names import as_in_checksums
from clusterkit.core.values.checksums import checksum, definitions_checksum, is_moved, named_types, text_of_hint
from clusterkit.core.values.codecs.containers import allowing_losses
from clusterkit.core.values.field_checks import Mismatch
from clusterkit.core.values.payload_checks import misfit
from clusterkit.core.values.stored import check_fit
from clusterkit.core.values.tuple_order import ORDER, MovedFieldsError, TupleOrder
from clusterkit.errors import UnsupportedPayload
from clusterkit.services.keyed.fields.forms import Restoration
from clusterkit.services.keyed.fields.loading import FieldLoader
from clusterkit.services.keyed.fields.packing import OWN, StateField, StatePacker
from clusterkit.services.keyed.fields.saved_values import FieldPacker, forms_of, is_same, parse, plain, shapes_of
from clusterkit.services.keyed.fields.unknown_fields import UnknownFields

_DEFINITIONS = "_defined:"  # followed by the name of a field
_MODULE = "_module:"  # followed by a module that has a type of the annotations
_UNANNOTATED = crc32(b"None")  # the checksum of a field without an annotation


def _text_of(hint: Any) -> str:
    return as_in_checksums(repr(hint))


def checksums_of(fields: Mapping[str, StateField]) -> tuple[dict[str, int], dict[str, int]]:
    """Return what a snapshot records about the annotations: its ``types``, and the shape of the actor's own class."""
    types = {name: crc32(_text_of(field.hint).encode()) for name, field in fields.items()}
    shape = {name: deep for name, field in fields.items() if (deep := checksum(field.hint)) != types[name]}
    for name, field in fields.items():
        if (definitions := definitions_checksum(field.hint)) is not None:
            types[_DEFINITIONS + name] = definitions
        types |= {f"{_MODULE}{as_in_checksums(kind.__module__)}": 0 for kind in named_types(field.hint)}
    return types, shape


class StateRestorer:
    """Restores the states of one class. ``warn`` is as for `StatePacker`."""

    def __init__(
        self,
        cls: type,
        fields: Mapping[str, StateField],
        checksums: tuple[dict[str, int], dict[str, int]],
        packer: StatePacker,
        warn: Callable[[str, str], None],
    ) -> None:
        self._cls = cls
        self._fields = fields
        self._types, self._shape = checksums
        self._packer = packer
        self._warn = warn

    def restore(self, actor: Any, packed: bytes, types: Mapping[str, int], failure: str = "") -> UnknownFields:
        """Set an actor's saved fields, and return the saved fields that the present classes lack.

        ``failure`` is the error of an earlier call of ``migrate``. If ``failure`` is set, ``migrate`` is not called
        again.
        """
        trees, unknown = parse(packed), UnknownFields(shapes_of(packed))
        loader = FieldLoader(unknown, lambda: self._former_modules(types, unknown))
        migrate = None if failure else getattr(actor, "migrate", None)

        # A field is *outdated* if the class lacks it, if it does not fit its annotation, or if it holds objects that
        # have unknown fields or whose class was replaced.
        values: dict[str, Any] = {}
        outdated: list[str] = []
        errors: dict[str, Mismatch] = {}
        for name, tree in trees.items():
            changes = unknown.objects, loader.replaced
            try:
                if name in self._fields:
                    values[name] = self._load(actor, name, tree, loader, packed, types)
            except Mismatch as error:
                errors[name] = error
                if migrate is None:
                    raise ValueError(f"{misfit(error, name)}: convert it in a method migrate(self, old)") from error
            if name not in values or (unknown.objects, loader.replaced) != changes:
                outdated.append(name)

        # A field is *unfit* if it was loaded, but does not fit a changed `TypedDict` or `NewType`.
        unfit = [name for name in values if self._has_unfit_definitions(name, trees[name], types)]
        if migrate is not None and (outdated or unfit):
            try:
                old = {name: trees[name] for name in outdated + unfit}
                values = self._migrate(migrate, values, old, unknown, errors)
            except Exception as error:
                if outdated or any(_DEFINITIONS + name in types for name in unfit):
                    raise
                return self.restore(actor, packed, types, f"{name_of(error)}: {text_of(error)}")  # nothing has changed
        for name in unfit if migrate is None else ():
            self._keep_unfit(name, trees[name], unknown, failure)

        # The fields that the class lacks will be saved again, unless `migrate` has left them out.
        unknown.update(
            (name, trees[name]) for name in outdated if name not in self._fields and (name in values or not migrate)
        )
        unknown.types = {key: types[key] for name in unknown for key in (name, _DEFINITIONS + name) if key in types}
        unknown.forms = {name: form for name, form in forms_of(packed).items() if name.removeprefix(ORDER) in unknown}

        for name in self._fields:
            if name in values:
                setattr(actor, name, values[name])
        return unknown

    def types_to_save(self, unknown: UnknownFields) -> Mapping[str, int]:
        """Return the checksums that are saved with a restored state."""
        if not (unknown.types or unknown.unfit):
            return self._types
        unchecked = {_DEFINITIONS + name for name in unknown.unfit}
        return {key: value for key, value in {**unknown.types, **self._types}.items() if key not in unchecked}

    def _former_modules(self, types: Mapping[str, int], unknown: UnknownFields) -> set[str]:
        """Return the modules in which the types may have been when the state was saved.

        A stored state may not record its modules, so every prefix of a saved tag counts as one.
        """
        modules = {key.removeprefix(_MODULE) for key in (*types, *self._types) if key.startswith(_MODULE)}
        for tag in unknown.shapes:
            while tag := tag.rpartition(".")[0]:
                modules.add(tag)
        return modules | {"__main__", self._cls.__module__}

    def _load(
        self, actor: Any, name: str, tree: Any, loader: FieldLoader, packed: bytes, types: Mapping[str, int]
    ) -> Any:
        hint, codec, classes, _ = self._fields[name]
        saved, saved_shape = types.get(name), shapes_of(packed).get(OWN, {}).get(name)
        is_changed = saved != self._types[name] and not is_moved(hint, _text_of(hint), saved, loader.former_modules())
        if not is_changed and saved_shape not in (None, self._shape.get(name)):
            is_changed = not is_moved(hint, text_of_hint(hint), saved_shape, loader.former_modules())
        order = TupleOrder(forms_of(packed).get(ORDER + name, {}))
        value = loader.load_field(tree, codec, order, is_strict=is_changed)
        form = forms_of(packed).get(name)

        # A changed annotation decides the types, and not the form. But a first annotation describes what was there:
        # `dict[str, int]` must not make a dict of a `Counter`, nor `list` make lists of the tuples in it.
        if is_changed and form is not None and saved == _UNANNOTATED:
            restoration = Restoration(classes, getattr(actor, name, None), order)
            if _is_instance(restoration.apply(form, deepcopy(value)), hint):
                value = restoration.apply(form, value)
        if is_changed:
            loader.unknown.is_exact = False
        elif form is not None:
            restoration = Restoration(classes, getattr(actor, name, None), order)
            value = restoration.apply(form, value)
            for kind in sorted(restoration.failed):
                loader.unknown.is_exact = False
                text = f"{self._cls.__name__}.{name} was loaded with plain values in place of {kind}"
                self._warn(text, f"{text}, because that class has changed, or its module is not imported")
        loader.unknown.is_exact &= not order.has_changed
        return value

    # -- typed dicts and new types

    def _has_unfit_definitions(self, name: str, tree: Any, types: Mapping[str, int]) -> bool:
        saved, present = types.get(_DEFINITIONS + name), self._types.get(_DEFINITIONS + name)
        if present in (None, saved) or tree is None:
            return False
        try:
            check_fit(tree, self._fields[name].codec, allows_unknown=saved is None)
        except Mismatch:
            return True
        return False

    def _keep_unfit(self, name: str, tree: Any, unknown: UnknownFields, failure: str) -> None:
        try:
            check_fit(tree, self._fields[name].codec, allows_unknown=True)
        except Mismatch as error:
            unknown.unfit.append(name)
            remedy = f"migrate has failed with {failure}" if failure else "convert it in a method migrate(self, old)"
            self._warn(f"{name} is unfit", f"{self._cls.__name__}.{misfit(error, name)}, but it is loaded: {remedy}")

    # -- migrate

    def _migrate(
        self,
        migrate: Callable[[Any], Any],
        loaded: dict[str, Any],
        outdated: dict[str, Any],
        unknown: UnknownFields,
        errors: Mapping[str, Mismatch],
    ) -> dict[str, Any]:
        """Call ``migrate``, and refuse a result that would replace the saved state with a wrong one."""
        values = migrate(loaded | plain(outdated))
        if not isinstance(values, dict):
            raise ValueError(f"migrate returned {values!r:.80}: it must return the fields as a dict")  # noqa: TRY004
        if invented := [name for name in values if name not in self._fields and name not in outdated]:
            raise ValueError(f"migrate returned {invented[0]!r}, but the class has no such field")

        # Check the fields that were outdated or are new. `migrate` got the outdated ones as plain values, and may have
        # returned them untouched.
        unknown.is_exact = False
        values = dict(values)
        for name in [name for name in self._fields if name in values and (name in outdated or name not in loaded)]:
            is_untouched = name in outdated and _is_plain_form(values[name], outdated[name])
            if is_untouched and name in loaded:  # its objects keep their unknown fields
                values[name] = loaded[name]
                if _DEFINITIONS + name in self._types:
                    self._keep_unfit(name, outdated[name], unknown, "")
                continue
            if is_untouched and isinstance(errors.get(name), MovedFieldsError):  # it may fit, with the wrong names
                raise ValueError(f"after migrate, {misfit(errors[name], name)}")
            try:
                values[name] = self._migrated(name, values[name], unknown, may_convert=not is_untouched)
            except Mismatch as error:
                if name in outdated or values[name] is not None:
                    raise ValueError(f"after migrate, {misfit(error, name)}") from error
        return values

    def _migrated(self, name: str, value: Any, unknown: UnknownFields, *, may_convert: bool) -> Any:
        """Check the ``value`` that ``migrate`` returned for the field ``name``, and return the value to set.

        With ``may_convert``, the value may have dicts in place of objects, which are then converted. Raises `Mismatch`.
        """
        codec = self._fields[name].codec
        try:
            tree = parse(self._packer.pack_field(name, value))[name]
            FieldLoader(UnknownFields({})).load(tree, codec, is_strict=True)
        except Mismatch, UnsupportedPayload:
            if not may_convert:
                raise
            tree = parse(allowing_losses(lambda: FieldPacker().pack(codec.from_plain(value))))
            value = FieldLoader(unknown, checks_all=True).load(tree, codec, is_strict=True)
        if _DEFINITIONS + name in self._types:
            self._keep_unfit(name, tree, unknown, "")
        return value


def _is_instance(value: Any, hint: Any) -> bool:
    """Return whether a value and its elements have the classes that an annotation names, or subclasses of them."""
    kind, args = get_origin(hint) or hint, [arg for arg in get_args(hint) if arg is not ...]
    if kind is Union:
        return any(_is_instance(value, arg) for arg in args)
    try:
        if not isinstance(value, float | int if kind is float else kind):
            return False
    except TypeError:  # it names no class, as with `Any`, a `Literal` or a `TypedDict`
        return True
    if isinstance(value, dict):
        return all(all(map(_is_instance, item, args, strict=False)) for item in value.items())
    return not isinstance(value, (list, tuple, set, frozenset)) or all(
        map(_is_instance, value, cycle(args), strict=False)
    )


def _is_plain_form(value: Any, tree: Any) -> bool:
    with suppress(TypeError, ValueError, OverflowError):
        return is_same(FieldPacker().pack(value), FieldPacker().pack(plain(tree)))
    return False
