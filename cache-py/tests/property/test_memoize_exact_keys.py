"""Two arguments that a pure function can tell apart never share a memoize key.

The arguments come from families of nearly identical values, so many of them compare equal.
"""

import dataclasses
import datetime as dt
import enum
import math
import random
from collections import Counter, OrderedDict, defaultdict, namedtuple
from decimal import Decimal
from typing import Any, NamedTuple
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pydantic
import pytest

from mesi_cache.blocking import CacheClient

pytestmark = pytest.mark.full


class Status(enum.Enum):
    OPEN = 1

    @classmethod
    def _missing_(cls, value):
        member = object.__new__(cls)
        member._name_, member._value_ = "UNKNOWN", value
        return member


class Level(enum.IntEnum):
    LOW = 1


class Row(NamedTuple):
    value: Any


class LabeledRow(Row): ...


class LabeledDict(dict): ...


class Text(str):
    __slots__ = ()


@dataclasses.dataclass
class Order:
    value: Any = dataclasses.field(compare=False)


@dataclasses.dataclass
class Derived:
    source: dataclasses.InitVar[Any]

    def __post_init__(self, source):
        self.value = source


class Slotted(Order):
    __slots__ = ("label",)


@attrs.define
class Job:
    value: Any = attrs.field(eq=False)


class Query(msgspec.Struct, omit_defaults=True):
    value: Any = 0


class User(pydantic.BaseModel, extra="allow"):
    value: Any = 0
    _label: Any = None


def label(value, text, name="label"):
    setattr(value, name, text)
    return value


HOUR = dt.timedelta(hours=1)
ZONES = [
    None,
    dt.UTC,
    ZoneInfo("UTC"),
    ZoneInfo("Europe/Paris"),
    ZoneInfo("Africa/Lagos"),
    dt.timezone(HOUR),
    dt.timezone(HOUR, "CET"),
    dt.timezone(HOUR + dt.timedelta(seconds=1)),
    pydantic.TypeAdapter(dt.datetime).validate_python("2026-01-10T12:00+01:00").tzinfo,
]
FAMILIES = [
    [0, False, 0.0, -0.0, Decimal(0), Decimal("-0"), Decimal("0.00"), "0", None],
    [1, True, 1.0, Level.LOW, Status.OPEN, Status(2), Status(3), "1", Text("1"), "OPEN"],
    [Decimal(100), Decimal("1E+2"), Decimal("100.0"), "100"],
    [math.nan, -math.nan, math.inf, Decimal("NaN"), Decimal("-NaN")],
    [dt.datetime(2026, 1, 10, 12, tzinfo=zone, fold=fold) for zone in ZONES for fold in (0, 1)],
    [dt.time(12, tzinfo=zone) for zone in ZONES],
    [b"a", "YQ==", bytearray(b"a"), int, float, "int"],
]
SINGLES = [
    lambda item: [item],
    lambda item: (item,),
    Row,
    lambda item: namedtuple("Row", "value")(item),
    lambda item: namedtuple("Row", "other")(item),
    lambda item: label(LabeledRow(0), item),
    lambda item: label(LabeledDict(), item),
    lambda item: label(Counter(), item),
    Order,
    lambda item: label(Order(0), item),
    lambda item: label(Slotted(0), item),
    Derived,
    Job,
    Query,
    lambda item: User(),
    lambda item: User(value=item),
    lambda item: User(extra=item),
    lambda item: label(User(), item, "_label"),
]
MAPPINGS = [
    dict,
    OrderedDict,
    Counter,
    frozendict,
    lambda items: defaultdict(int, items),
    lambda items: defaultdict(list, items),
]
ANNOTATIONS = [Any, Decimal, dt.datetime, Order, User, Row, Level, dict[dt.datetime, Decimal]]


def draw(rng, family, depth):
    kind = rng.randrange(3) if depth else 0
    if kind == 0:
        return rng.choice(family)
    if kind == 1:
        return rng.choice(SINGLES)(draw(rng, family, depth - 1))
    hashable = [item for item in family if not isinstance(item, bytearray)]
    keys = rng.sample(rng.choice((["to", "amount"], hashable)), rng.randint(1, 2))
    return rng.choice(MAPPINGS)({key: draw(rng, family[:2], depth - 1) for key in keys})


def observe(value):
    """Return everything that a function can learn about a value, except its identity."""
    facts = [type(value), repr(value), repr(getattr(value, "__dict__", None))]
    facts += [observe(getattr(value, name)) for name in ("label", "_label") if hasattr(value, name)]
    if isinstance(value, float):
        facts.append(math.copysign(1, value))
    elif isinstance(value, dict | frozendict):
        facts += [observe(part) for item in value.items() for part in item]
    elif isinstance(value, list | tuple):
        facts += map(observe, value)
    elif hasattr(value, "value"):
        facts += [observe(value.value), getattr(value, "model_fields_set", None)]
    return facts


@pytest.mark.parametrize("seed", range(len(ANNOTATIONS)))
def test_arguments_that_share_a_key_are_indistinguishable(seed):
    def function(*args, **kwargs): ...

    function.__annotations__ = dict.fromkeys(("args", "kwargs"), ANNOTATIONS[seed])
    key_of = CacheClient().memoize(prefix="f")(function).key
    rng = random.Random(seed)
    calls_by_key = {}
    repeated = 0
    for _ in range(4000):
        value = draw(rng, rng.choice(FAMILIES), rng.randrange(3))
        has_names = type(value) is dict and all(type(name) is str for name in value)
        args, kwargs = ((), value) if has_names and rng.random() < 0.5 else ((value,), {})
        try:
            key = key_of(*args, **kwargs)
        except TypeError as error:
            assert "`key=`" in str(error)  # noqa: PT017 - either outcome is correct
            continue
        repeated += key in calls_by_key
        call = observe([args, kwargs])
        assert calls_by_key.setdefault(key, call) == call, key
    assert repeated > 1000, "the same arguments must have the same key"
    assert len(calls_by_key) > 500
