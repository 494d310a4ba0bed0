"""Packs the fields of an actor after each message, and reports whatever a restart would change. This module is pure.

The work depends on what the message has done:

1. If nothing has changed, one pass of msgpack shows that (`clusterkit.services.keyed.fields.fingerprints`).
2. Otherwise the fields are packed, and a survey finds those that may not be loaded as they are
   (`clusterkit.services.keyed.fields.survey`).
3. These are loaded on trial. Their lost types are saved as forms, or else reported
   (`clusterkit.services.keyed.fields.forms`).

Converting and loading are slow, so a large state that needs them is packed field by field. A field whose fingerprint is
the same as before keeps its bytes and its form, and is neither packed nor loaded again. A long list that
has changed is packed in runs of elements, and each run whose fingerprint is the same keeps its bytes.
"""

from collections.abc import Callable, Collection, Mapping
from functools import partial
from hashlib import sha256
from typing import Any, NamedTuple

import msgpack

from clusterkit.core.values.codecs.base import SCALARS, Codec
from clusterkit.core.values.codecs.containers import ListCodec, TypedDictCodec, allowing_losses
from clusterkit.core.values.codecs.objects import registered_codec
from clusterkit.core.values.field_checks import Mismatch
from clusterkit.core.values.payload import convert, encode_stored
from clusterkit.core.values.payload_checks import MAX_WIDTH, is_plain, misfit
from clusterkit.core.values.signatures import LazyCodec
from clusterkit.core.values.tuple_order import ORDER, names_of
from clusterkit.errors import UnsupportedPayload
from clusterkit.services.keyed.fields.fingerprints import Fingerprint, Fingerprinter
from clusterkit.services.keyed.fields.forms import Comparison
from clusterkit.services.keyed.fields.inferred import FieldClasses
from clusterkit.services.keyed.fields.loading import FieldLoader
from clusterkit.services.keyed.fields.saved_values import (
    DetailedFields,
    FieldPacker,
    PackedField,
    Run,
    forms_of,
    is_same,
    join,
    join_runs,
    parse,
    shapes_of,
)
from clusterkit.services.keyed.fields.survey import Rules, Survey, converts
from clusterkit.services.keyed.fields.unknown_fields import UnknownFields

OWN = ""
"""The name of the actor's own class among the shapes."""
_REFUSED = (TypeError, ValueError, OverflowError)  # by msgpack
_RUN = 128  # elements of a long list that are packed together
_SMALL = 1_024  # bytes of fingerprints, below which packing field by field costs more than it saves


class StateField(NamedTuple):
    """One field of a class. ``hint`` is None without an annotation, and ``initial`` is its value in a new actor."""

    hint: Any
    codec: Codec
    classes: FieldClasses
    initial: Any


class StatePacker:
    """Packs the states of one class. ``warn`` takes a cause and a message, and reports each cause once.

    With ``is_refused=True``, ``warn`` may raise `UnsupportedPayload` instead.
    """

    def __init__(
        self, owner: str, fields: Mapping[str, StateField], shape: dict[str, int], warn: Callable[..., None]
    ) -> None:
        self._owner = owner
        self._fields = fields
        self._shape = shape
        self._warn = warn
        self._codec = LazyCodec(partial(TypedDictCodec, {name: field.codec for name, field in fields.items()}))
        self._converting = {name for name, field in fields.items() if converts(field.codec)}
        self._pack_exact = msgpack.Packer(strict_types=True).pack
        self._fingerprinter = Fingerprinter()
        self._rules: Rules = {}
        self._proven: set[tuple[str, type]] = set()  # fields of a registered class that have been loaded on trial
        self._invalid_defaults: dict[str, bytes] = {}  # not saved, because they could not be loaded

    def check_defaults(self) -> None:
        """Warn of initial values that could not be loaded, and do not save them. Raises `UnsupportedPayload`."""
        for name, field in self._fields.items():
            packed = self.pack_field(name, field.initial)
            try:
                self._read_back(packed, [name])
            except UnsupportedPayload as error:
                self._invalid_defaults[name] = packed
                self._warn(name, f"the default of {self._owner}.{name} is not valid: {error}")

    def pack(
        self, values: dict[str, Any], unknown: Mapping[str, Any], last: bytes, *, is_loaded: bool = False
    ) -> bytes:
        """Pack the fields, or return ``last`` if they have not changed.

        ``is_loaded`` says that the values have just been loaded from ``last``.
        """
        # A state of plain values needs no fingerprint: msgpack packs it as it is, and the bytes can be compared.
        survey = None
        if (known := getattr(last, "fingerprint", None)) is None:
            try:
                packed: bytes = self._pack_exact(values)
            except _REFUSED:
                pass
            else:
                if packed == last and not (self._converting or forms_of(last)):
                    return last if type(last) is bytes or not is_loaded else packed
                survey = self._survey(values)
                if (survey is None or survey.is_ready) and not (unknown or self._shape or self._converting):
                    return packed

        # Otherwise the fingerprint shows whether the state has to be packed.
        fingerprint = self._fingerprinter.take(values)
        is_unchanged = fingerprint is not None and known is not None and fingerprint[0] == known[0]
        has_unknown = getattr(unknown, "objects", 0)  # equal objects may have different unknown fields
        if is_unchanged and not has_unknown:
            return last

        # Pack it. The result may be the same after all. Then `last` is kept, with the new fingerprint.
        trusted = last if is_unchanged or is_loaded else None
        unchanged = None if has_unknown else _unchanged_parts(last, fingerprint)
        detailed = self._pack_changed(values, unknown, survey, trusted, unchanged, getattr(last, "parts", {}))
        if isinstance(last, DetailedFields) and not is_loaded and is_same(detailed, last):
            last.parts, detailed = detailed.parts, last
        detailed.fingerprint = fingerprint
        return detailed

    def _survey(self, values: Mapping[str, Any]) -> Survey | None:
        """Inspect the fields, warn of shared objects, and return the `Survey` of the fields.

        Return None if all fields are scalars that loading leaves unchanged.
        """
        survey = None
        for name, value in values.items():
            if type(value) not in SCALARS or name in self._converting:
                survey = survey or Survey(self._rules)
                survey.add(name, value, self._fields[name].codec)
        for name, (other, kind) in survey.shared.items() if survey and survey.shared else ():
            where = "twice" if other == name else f"as {self._owner}.{other}"
            text = f"{self._owner}.{name} holds the same {kind.__name__} {where}, which will be loaded as two objects"
            # It is not refused: it often depends on the data, as when two winners get one prize, and would fail late.
            self._warn(f"{name} shares", f"{text}: keep a copy, or an index or a key")
        return survey

    def _pack_changed(
        self,
        values: dict[str, Any],
        unknown: Mapping[str, Any],
        survey: Survey | None,
        trusted: bytes | None,
        unchanged: Mapping[str, PackedField] | None,
        former: Mapping[str, PackedField],
    ) -> DetailedFields:
        """Pack ``values``, and return the payload with its forms.

        If the payload equals ``trusted``, the forms of ``trusted`` are reused without a trial load.
        """
        for name, default in self._invalid_defaults.items():
            if is_same(self.pack_field(name, values[name]), default):
                del values[name]

        # Pack the values: field by field if they need converting and the state is large, and otherwise together.
        survey = survey or self._survey(values)
        doubtful = self._doubtful(values, survey)
        if survey and not survey.is_ready and unchanged is not None:
            packed = self._pack_parts(
                values, unknown, _without(unchanged, survey.bytearrays), _without(former, survey.bytearrays)
            )
        else:
            packed = allowing_losses(self._pack_values, values, unknown, is_ready=survey is None or survey.is_ready)

        # Find the forms, by loading the doubtful fields on trial.
        if packed == trusted:
            forms = forms_of(trusted)
        else:
            forms = self._forms(values, packed, doubtful) if doubtful else {}
            forms = {**forms, **unknown.forms} if isinstance(unknown, UnknownFields) else forms

        # A `bytearray` has the fingerprint of `bytes`, so a field that holds one is always packed again.
        if survey and survey.bytearrays:
            packed.parts = _without(packed.parts, survey.bytearrays)

        if survey and survey.named_tuples:
            forms = {**forms, **{ORDER + name: names_of(kinds) for name, kinds in survey.named_tuples.items()}}
        if forms:
            packed.forms = forms
        return packed

    def _doubtful(self, values: Mapping[str, Any], survey: Survey | None) -> list[str]:
        """Return the names of the fields that need a trial load to find out whether loading changes their types."""
        return [
            name
            for name in values
            if survey and name in survey.irregular and (name, type(values[name])) not in self._proven
        ]

    def _pack_parts(
        self,
        values: Mapping[str, Any],
        unknown: Mapping[str, Any],
        unchanged: Mapping[str, PackedField],
        former: Mapping[str, PackedField],
    ) -> DetailedFields:
        """Like `_pack_values`, but pack each field separately, and reuse the bytes of the ``unchanged`` fields.

        The other fields may reuse runs of their ``former`` bytes.
        """
        parts = {}
        for name, value in values.items():
            codec, part = self._fields[name].codec, unchanged.get(name)
            if part is None or part.codec is not codec:  # a loaded state may have been packed for another class
                part = self._pack_runs(name, value, former.get(name)) or PackedField(
                    codec, self.pack_field(name, value)
                )
            parts[name] = part
        saved = unknown.shapes if isinstance(unknown, UnknownFields) else {}
        others = [FieldPacker(None, saved).pack({name: tree}) for name, tree in unknown.items()]
        packed = join([*(part.packed for part in parts.values()), *others])
        packed.parts = parts
        return packed

    def _pack_runs(self, name: str, value: Any, former: PackedField | None) -> PackedField | None:
        """Pack a long list in runs, and reuse the ``former`` runs. Return None if the list must be packed whole."""
        codec = self._fields[name].codec
        if type(value) is not list or type(codec) is not ListCodec or not 2 * _RUN <= len(value) <= MAX_WIDTH:
            return None
        known = former.runs if former is not None and former.codec is codec else {}
        runs, packed = {}, []
        for start in range(0, len(value), _RUN):
            elements = value[start : start + _RUN]
            if (fingerprint := self._fingerprinter.take({name: elements})) is None:
                return None
            digest = sha256(fingerprint[0][name]).digest()  # the fingerprint itself would be another copy of the list
            try:
                runs[digest] = known.get(digest) or Run(self.pack_field(name, elements), fingerprint[1])
            except UnsupportedPayload:
                return None  # the error must name the element's index in the whole list
            packed.append(runs[digest].packed)
        return PackedField(codec, join_runs(name, packed, len(value)), runs=runs)

    def pack_field(self, name: str, value: Any) -> DetailedFields:
        """Pack one field, without its form. Raises `UnsupportedPayload`."""
        return allowing_losses(self._pack_values, {name: value}, {}, is_ready=False)

    def _pack_values(self, values: dict[str, Any], unknown: Mapping[str, Any], *, is_ready: bool) -> DetailedFields:
        converted = values if is_ready else convert(values, "state", self._codec)
        packer = FieldPacker()
        if isinstance(unknown, UnknownFields):
            packer = FieldPacker(unknown.extras_in(converted), unknown.shapes)
        if self._shape:
            packer.shapes[OWN] = self._shape
        try:
            return packer.pack({**converted, **unknown})
        except _REFUSED:
            encode_stored(values, "state", self._codec)  # raises the error with its path
            raise  # pragma: no cover

    def _forms(self, values: Mapping[str, Any], packed: DetailedFields, names: list[str]) -> Mapping[str, Any]:
        """Return the forms of the fields ``names``. They are also cached in ``packed.parts`` for the next change."""
        if not packed.parts:
            return self._find_forms(values, packed, names) or {}
        parts = dict(packed.parts)
        forms: dict[str, Any] = {}
        for name in names:
            if parts[name].forms is None:
                alone = DetailedFields.of(parts[name].packed, parts[name].packed.zones, packed.shapes)
                parts[name] = parts[name]._replace(forms=self._find_forms(values, alone, [name]))
            forms |= parts[name].forms or {}
        packed.parts = parts
        return forms

    def _find_forms(self, values: Mapping[str, Any], packed: bytes, names: list[str]) -> Mapping[str, Any] | None:
        """Load some fields on trial, and return their forms, or None if they cannot be loaded."""
        try:
            loaded = self._read_back(packed, names)  # loading runs validators, which have not seen the assignments
        except UnsupportedPayload as error:
            if shapes_of(packed).keys() - {OWN}:
                raise
            self._warn(
                error.path.partition("]")[0],
                f"{self._owner} will not be able to load what it saves: {error}",
                is_refused=True,
            )
            return None

        forms = {}
        for name, value in loaded.items():
            comparison = Comparison(self._fields[name].classes, self._fields[name].initial)
            if (form := comparison.form(values[name], value)) is not None:
                forms[name] = form
            elif registered_codec(type(value)) and type(value) is type(values[name]):
                self._proven.add((name, type(value)))
            for loss, (path, is_refused) in comparison.losses.items():
                self._warn(f"{name} {loss}", f"{self._owner}.{name}{path} {loss}", is_refused=is_refused)
        return forms

    def _read_back(self, packed: bytes, names: Collection[str]) -> dict[str, Any]:
        loader, values = FieldLoader(UnknownFields(shapes_of(packed))), {}
        for name, tree in parse(packed).items():
            if name in names and name not in self._converting and is_plain(tree, len(packed)):
                values[name] = tree
            elif name in names:
                try:
                    values[name] = loader.load(tree, self._fields[name].codec, is_strict=False)
                except Mismatch as error:
                    raise misfit(error, f"state[{name!r}]") from error
        for tag, reason in loader.invalid_defaults.items():
            self._warn(tag, f"a default of {tag} is not valid: {reason}")
        return values


def _unchanged_parts(last: bytes, fingerprint: Fingerprint | None) -> Mapping[str, PackedField] | None:
    """Return the packed fields of the ``last`` state that have the same fingerprint now.

    Return None if all fields should be packed together, because the state is small or has no fingerprint.
    """
    if fingerprint is None or sum(map(len, fingerprint[0].values())) < _SMALL:
        return None
    if not isinstance(last, DetailedFields):
        return {}
    return {name: part for name, part in last.parts.items() if last.fingerprint[0][name] == fingerprint[0].get(name)}


def _without(parts: Mapping[str, PackedField], names: Collection[str]) -> Mapping[str, PackedField]:
    return {name: part for name, part in parts.items() if name not in names}
