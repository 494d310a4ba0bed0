"""Generates annotations and their values as source text, and predicts which parts of a value a sender may refuse.

The prediction follows docs/reference/types.md, and uses no code of the package. These parts may be refused:

- a tuple, named tuple or enum member that an earlier member of its union would read,
- a defaultdict whose factory is not the annotated one,
- a value that needs an annotation under `Any`, and an array of objects.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cache
from hashlib import sha256
from typing import Any, NamedTuple

from hypothesis import strategies as st

from tests.integration.releases.value_types import HASHABLE
from tests.property.values import sent_parts

KEY, ERROR, MESSAGE = USES = "key", "error", "message"
"""A type may be fit for a set or a key, for an attribute of an exception, and for a field of a `message` class."""


class Value(NamedTuple):
    text: str
    refused: tuple[str, ...] = ()
    """The paths of the parts that the sender may refuse."""


@dataclass(frozen=True)
class Kind:
    text: str
    value: Callable[[Any], Value]
    """Takes the ``draw`` of hypothesis."""
    forms: frozenset[str]
    """What its values are on the wire. A union cannot confuse members that have no form in common."""
    uses: frozenset[str]
    classes: tuple[str, ...] = ()


@dataclass(frozen=True)
class Program:
    annotation: str
    value: str
    refused: tuple[str, ...] = ()
    fits_an_error: bool = False
    classes: tuple[str, ...] = ()

    @property
    def can_be_saved(self):
        """Saved state records classes and factories itself, so it refuses only what no annotation describes."""
        return not any(text in self.value for text in UNSENDABLE)

    def evaluate(self, text):
        for source in self.classes:
            _define(source)
        return eval(text, vars(sent_parts))

    def __str__(self):
        return "\n".join([*self.classes, f"value: {self.annotation} = {self.value}"])


@cache
def _define(source):
    exec(source, vars(sent_parts))


def pick(draw, choices):
    return draw(st.sampled_from(list(choices)))


def built(template, parts):
    """Fill a template with the values in ``parts``, which are pairs of a step and a value.

    The step None stands for a key or for an element of a set, where the predicted path ends.
    """
    paths = ["" if step is None else step + path for step, part in parts for path in part.refused]
    return Value(template.format(*(part.text for _, part in parts)), tuple(paths))


def compound(text, value, form, parts, uses=USES, classes=()):
    return Kind(
        text,
        value,
        frozenset([form] if form else [name for part in parts for name in part.forms]),
        frozenset(uses).intersection(*(part.uses for part in parts)),
        tuple(dict.fromkeys([*(source for part in parts for source in part.classes), *classes])),
    )


def named(source):
    """Give the class ``NAME`` in a definition a name that no other definition gets. Return both."""
    name = f"C{sha256(source.encode()).hexdigest()[:8]}"
    return name, source.replace("NAME", name)


# -- single values


def leaf(text, form, values, uses=USES, refused=()):
    choices = [*map(Value, values), *(Value(value, ("",)) for value in refused)]
    return Kind(text, lambda draw: pick(draw, choices), frozenset(form.split()), frozenset(uses))


ZONES = [
    "ZoneInfo('Europe/Berlin')",
    "None",
    "UTC",
    "timezone(timedelta(hours=1))",
    "timezone(timedelta(hours=-3, seconds=-7), 'LMT')",
    "ZoneInfo('UTC')",
]
WALL_TIMES = [
    "2026, 10, 25, 2, 30",  # Berlin repeats this hour
    "2026, 3, 29, 2, 30",  # and skips this one
    "2026, 1, 1, 0, 30, 5, 250",
    "1969, 12, 31, 23, 59, 59, 999999",
]


def moments(text, classes, uses):
    def value(draw):
        zone, fold = pick(draw, ZONES), pick(draw, [1, 0])
        return Value(f"{pick(draw, classes)}({pick(draw, WALL_TIMES)}, tzinfo={zone}, fold={fold})")

    return Kind(text, value, frozenset(["datetime"]), frozenset(uses))


ARRAYS = [
    "np.array([1, 2], 'int16')",
    "np.arange(6.0).reshape(2, 3).T",
    "np.array([], 'float32')",
    "np.array(7)",
    "np.array(['2026-01-01'], 'datetime64[D]')",
]
OBJECTS = "np.array([None])"
UNSENDABLE = [OBJECTS, "Decimal(1)"]
TIMES = [f"time(2, 30, tzinfo={zone}, fold={fold})" for zone in ZONES[1:] for fold in (1, 0)]
ANYTHING = ["1", "None", "{'a': [1.5, 'b']}", *ARRAYS[:2], "np.int8(3)", f"[{ARRAYS[0]}]", f"{{'a': {ARRAYS[3]}}}"]
DATES = [
    moments("datetime", ["datetime"], USES),
    moments("datetime", ["Unnamed", "datetime"], [KEY, MESSAGE]),
    moments("Moment", ["Moment"], [KEY, MESSAGE]),
    leaf("time", "time", TIMES),
]
SCALARS = [
    leaf("int", "number", [*HASHABLE["int"], "-2**63"]),
    leaf("float", "number", ["1.5", "-0.0", "float('inf')"]),
    leaf("Decimal", "Decimal", ["Decimal('1.10')", "Decimal('-0')", "Decimal('1E+3')"]),
    leaf("Level", "number", ["Level.LOW", "Level.HIGH"]),
    leaf("Colour", "str", ["Colour.RED"]),
    leaf("Rights", "number", HASHABLE["Rights"]),
    *(leaf(text, text, HASHABLE[text]) for text in ("str", "bytes", "bool", "None", "UUID", "Path", "Shape", "Mode")),
    *(leaf(text, text, HASHABLE[text]) for text in ("date", "timedelta")),
    leaf("bytearray", "bytes", ["bytearray(b'x')"], [ERROR, MESSAGE]),
]
SPECIAL = [
    leaf("np.ndarray", "array", ARRAYS, [MESSAGE], [OBJECTS]),
    leaf("Any", "any", ANYTHING, [MESSAGE], UNSENDABLE),
    leaf("Union[Level, Size]", "number", ["Level.HIGH", "Size.LARGE"], refused=["Size.SMALL"]),
    leaf("Union[Colour, Wine]", "str", ["Colour.RED", "Wine.HOCK"], refused=["Wine.CLARET"]),
    leaf("Union[Deposit, Withdrawal]", "list", ["Withdrawal(30)", "Deposit(30)"], [KEY]),
]


# -- containers


def several(draw, kind, least=0):
    return [kind.value(draw) for _ in range(pick(draw, [1, 2, 0][: 3 - least]))]


def sequence_value(draw, template, kind, least=0):
    parts = [(f"[{index}]", part) for index, part in enumerate(several(draw, kind, least))]
    return built(template % ("{}, " * len(parts)), parts)


def lists(draw, inner):
    part = inner()
    return compound(f"list[{part.text}]", lambda draw: sequence_value(draw, "[%s]", part), "list", [part], USES[1:])


def tuples(draw, inner):
    first = inner()
    if draw(st.booleans()):
        return compound(f"tuple[{first.text}, ...]", lambda draw: sequence_value(draw, "(%s)", first), "list", [first])
    second = inner()

    def value(draw):
        return built("({}, {})", [("[0]", first.value(draw)), ("[1]", second.value(draw))])

    return compound(f"tuple[{first.text}, {second.text}]", value, "list", [first, second])


def sets(draw, inner):
    part, name = inner(KEY), pick(draw, ["set", "frozenset"])

    def value(draw):
        parts = [(None, element) for element in several(draw, part)]
        return built(f"{name}([{'{}, ' * len(parts)}])", parts)

    return compound(f"{name}[{part.text}]", value, "set", [part], USES if name == "frozenset" else USES[1:])


def dicts(draw, inner):
    part = inner()
    if draw(st.booleans()):
        key = inner(KEY)

        def value(draw):
            return built("{{{}: {}}}", [(None, key.value(draw)), (None, part.value(draw))])

        return compound(f"dict[{key.text}, {part.text}]", value, "dict", [key, part], USES[1:])

    def by_name(draw):
        return built("{{'k': {}}}", [("['k']", part.value(draw))]) if pick(draw, [1, 1, 0]) else Value("{}")

    return compound(f"dict[str, {part.text}]", by_name, "dict", [part], USES[1:])


def defaultdicts(draw, inner):
    part = lists(draw, inner)

    def value(draw):
        factory = pick(draw, ["list", "list", "set"])
        made = built(f"defaultdict({factory}, k={{}})", [("['k']", part.value(draw))])
        return made if factory == "list" else Value(made.text, ("",))

    return compound(f"defaultdict[str, {part.text}]", value, "dict", [part], ())


def typed_dicts(draw, inner):
    part = inner()
    name, source = named(f"class NAME(TypedDict):\n    part: {part.text}\n    count: NotRequired[int]")

    def value(draw):
        return built(f"dict(part={{}}{pick(draw, ['', ', count=1'])})", [("['part']", part.value(draw))])

    return compound(name, value, "dict", [part], [ERROR], [source])


def named_tuple(part, label, *, has_tag=False):
    tag = f"\n    tag: Literal['{label}']" if has_tag else ""
    name, source = named(f"class NAME(NamedTuple):  # {label}\n    part: {part.text}{tag}")
    template = f"{name}({{}}, '{label}')" if has_tag else f"{name}({{}})"
    return compound(name, lambda draw: built(template, [("[0]", part.value(draw))]), "list", [part], [KEY], [source])


def named_tuples(draw, inner):
    return named_tuple(inner(), "a")


# -- unions


def union(members):
    def value(draw):
        return pick(draw, members).value(draw)

    return compound(f"Union[{', '.join(member.text for member in members)}]", value, None, members)


def are_distinct(first, second):
    return not first.forms & second.forms and "any" not in first.forms | second.forms


def unions(draw, inner):
    first, second = inner(), inner()
    return union([first, second]) if are_distinct(first, second) else first


def refused(kind):
    return replace(kind, value=lambda draw: Value(kind.value(draw).text, ("",)))


def alike_unions(draw, inner):
    """Return a union whose members have one form, so that only their content can tell them apart."""
    first, second = inner(), inner()
    if not are_distinct(first, second):
        second = first
    if draw(st.booleans()):
        has_tag = draw(st.booleans())
        one, other = named_tuple(first, "a", has_tag=has_tag), named_tuple(second, "b", has_tag=has_tag)
        return union([one, refused(other) if second is first and not has_tag else other])

    shapes = [("list[{}]", "[%s]"), ("tuple[{}, ...]", "(%s)")]
    (one, one_template), (other, other_template) = pick(draw, shapes), pick(draw, shapes)

    def value(draw):
        if draw(st.booleans()):
            return sequence_value(draw, one_template, first)
        made = sequence_value(draw, other_template, second)
        is_misread = one != other and (second is first or made.text in ("[]", "()"))
        return Value(made.text, ("",)) if is_misread else made

    text = f"Union[{one.format(first.text)}, {other.format(second.text)}]"
    return compound(text, value, "list", [first, second], USES[1:])


# -- objects, whose hooks give another result each time that they run

FIELDS = "\n    part: PART\n    serial: int = 0"
POST_INIT = """
    def __post_init__(self):
        object.__setattr__(self, 'serial', self.serial + 1)
        object.__setattr__(self, 'part', changed(self.part))"""
MODEL = "class NAME(BaseModel, arbitrary_types_allowed=True):"
FIELD_VALIDATOR = """
    @field_validator('part', mode='%s')
    @classmethod
    def change(cls, part):
        return changed(part)"""
MODEL_VALIDATOR = """
    @model_validator(mode='after')
    def change(self):
        return changed(self)"""
DATACLASSES = [
    ("@dataclass\nclass NAME:" + FIELDS + POST_INIT, [MESSAGE]),
    ("@dataclass(frozen=True, slots=True)\nclass NAME:" + FIELDS + POST_INIT, [KEY, MESSAGE]),
    ("@dataclass\nclass NAME:" + FIELDS, [MESSAGE]),
    ("@pydantic.dataclasses.dataclass(config=ARBITRARY)\nclass NAME:" + FIELDS + POST_INIT, [MESSAGE]),
]
MODELS = [
    (MODEL + FIELDS + MODEL_VALIDATOR, [MESSAGE]),
    (MODEL + FIELDS + FIELD_VALIDATOR % "after", [MESSAGE]),
    (MODEL + FIELDS + FIELD_VALIDATOR % "before", [MESSAGE]),
    (MODEL + FIELDS.replace("PART", "list[Annotated[PART, AfterValidator(changed)]]"), [MESSAGE]),
    (MODEL + FIELDS, [MESSAGE]),
]
MESSAGES = [
    ("@message\n@dataclass\nclass NAME:" + FIELDS + POST_INIT, [ERROR, MESSAGE]),
    ("@message\n@dataclass(frozen=True)\nclass NAME:" + FIELDS, USES),
]


def objects(definitions, *needs):
    def kinds(draw, inner):
        (definition, uses), part = pick(draw, definitions), inner(*needs)
        name, source = named(definition.replace("PART", part.text))
        template, step = ("part=[{}]", ".part[0]") if "list[" in definition else ("part={}", ".part")

        def value(draw):
            return built(f"{name}({template})", [(step, part.value(draw))])

        return compound(name, value, name, [part], uses, [source])

    return kinds


BUILDERS = [
    *(lists, objects(DATACLASSES), objects(MODELS), objects(MESSAGES, MESSAGE), alike_unions, unions),
    *(tuples, sets, dicts, defaultdicts, typed_dicts, named_tuples, lists, objects(DATACLASSES), objects(MODELS)),
]


def draw_kind(draw, depth, needs=()):
    def inner(*more):
        return draw_kind(draw, depth - pick(draw, [1, 1, 2]), (*needs, *more))

    if depth > 0 and (kind := pick(draw, BUILDERS)(draw, inner)).uses.issuperset(needs):
        return kind
    group = pick(draw, [DATES, SCALARS, SPECIAL])
    return pick(draw, [kind for kind in group if kind.uses.issuperset(needs)])


@st.composite
def programs(draw):
    kind = draw_kind(draw, pick(draw, [0, 1, 2, 2, 3, 3]))
    value = kind.value(draw)
    return Program(kind.text, value.text, value.refused, ERROR in kind.uses, kind.classes)
