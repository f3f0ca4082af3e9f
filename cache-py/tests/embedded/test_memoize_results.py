"""A memoized result is a faithful copy of the original, or else the call raises TypeError."""

import dataclasses
import datetime as dt
import enum
import json
import math
from collections import Counter, OrderedDict, defaultdict, namedtuple
from decimal import Decimal
from typing import Any, NamedTuple
from unittest import mock
from zoneinfo import ZoneInfo

import pytest
from msgspec import UNSET

from mesi_cache.client.memoize.equivalence import find_difference
from mesi_cache.client.memoize.results import ResultCodec
from mesi_cache.client.memoize.type_hash import hash_type
from mesi_cache.client.serializers import PickleSerializer


class Size(enum.StrEnum):
    SMALL = "s"


class Sale(NamedTuple):
    day: dt.date
    price: Decimal


@dataclasses.dataclass
class Animal:
    name: str


class Dog(Animal):
    pass


@dataclasses.dataclass
class Price:
    cents: int

    def __post_init__(self) -> None:
        self.cents *= 100


@dataclasses.dataclass
class Event:
    at: dt.datetime


BERLIN = ZoneInfo("Europe/Berlin")


def create_codec(annotation: Any = Any, explicit_type: Any = Any, serializer: Any = None) -> Any:
    def function() -> None:
        """Never called."""

    function.__annotations__["return"] = annotation
    return ResultCodec(function, explicit_type, serializer)


def round_trip(result: Any, annotation: Any = Any, explicit_type: Any = Any) -> Any:
    codec = create_codec(annotation, explicit_type)
    return codec.decode(codec.encode(result))


@pytest.mark.parametrize(
    "result",
    [
        {"size": Size.SMALL, "price": Decimal("1.50")},
        [Sale(dt.date(2026, 1, 2), Decimal("2.0"))],
        dt.datetime(2026, 10, 25, 2, 30, tzinfo=BERLIN, fold=1),
        [1, 1.0, True, -0.0, math.nan, (1,), bytearray(b"x")],
        [Counter("aab"), OrderedDict(b=1, a=2), defaultdict(list, a=[1])],
        {1: "one", "1": "text"},
    ],
    ids=repr,
)
@pytest.mark.parametrize("annotation", [Any, dict, list, dt.datetime])
def test_types_and_values_are_preserved(result: Any, annotation: Any) -> None:
    assert repr(round_trip(result, annotation)) == repr(result)


@pytest.mark.parametrize(
    ("result", "annotation"),
    [
        (Dog("Rex"), Animal),
        (Price(1), Price),
        (Event(dt.datetime(2026, 3, 28, tzinfo=BERLIN)), Event),
        (dt.datetime(2026, 1, 2, tzinfo=dt.timezone(dt.timedelta(hours=7), "WIB")), dt.datetime),
        (namedtuple("Row", "day")(dt.date(2026, 1, 2)), list),  # Django creates such classes.
    ],
)
def test_result_that_would_change_raises(result: Any, annotation: Any) -> None:
    for types in ((Any, Any), (annotation, Any), (Any, annotation)):
        with pytest.raises(TypeError, match="would change"):
            round_trip(result, *types)


@pytest.mark.parametrize(
    "text",
    [
        b'{"tagged":{"enum":["os","_wrap_close",1]}}',
        b'{"tagged":{"namedtuple":["antigravity","X",[],[]]}}',
        b'{"tagged":{"zoned":["2026-01-01T00:00","../../etc/passwd",0]}}',
        b'{"tagged":{"defaultdict":["eval",{"dict":[]}]}}',
        b'{"serialized":"AAAA"}',
        b"[]",
    ],
)
def test_invalid_stored_result_is_a_miss(text: bytes) -> None:
    text = text.replace(b"{", b'{"type_hash":"%s",' % hash_type(Any).encode(), 1)
    assert create_codec().decode(text) is UNSET


@dataclasses.dataclass
class Report:
    title: str
    meta: dict[str, Any]


def test_ordinary_records_skip_the_slow_searches() -> None:
    result = [Animal(f"{number:0300}") for number in range(10)]
    with (
        mock.patch("mesi_cache.client.memoize.unset_fields._find_models") as find_models,
        mock.patch("mesi_cache.client.memoize.results._HUGE_INTEGER") as huge_integer,
    ):
        assert round_trip(result, list[Animal]) == result
    assert not find_models.mock_calls
    assert not huge_integer.mock_calls


@pytest.mark.parametrize(("copy", "original"), [(0.0, -0.0), (1.5, 2.5), (1.0, 1), (math.nan, 1.0)])
def test_floats_must_be_identical(copy: float, original: float) -> None:
    assert find_difference(copy, original)
    assert find_difference(original, copy)
    assert not find_difference(copy, copy)


def test_error_names_the_item_that_would_change() -> None:
    with pytest.raises(TypeError, match=r"result\[0\]\.meta\['span'\], a tuple, would change"):
        round_trip([Report("x", {"span": (1, 2)})], list[Report])


def define(source: str) -> Any:
    """Return the type `Result` of one release of a program."""
    module: dict[str, Any] = {"__name__": "builtins"}
    imports = "import dataclasses, enum, typing, attrs, msgspec, pydantic\n"
    exec(imports + source.replace("; ", "\n"), module)  # noqa: S102 - trusted
    return module["Result"]


@pytest.mark.full
@pytest.mark.parametrize(
    ("template", "before", "after"),
    [
        ("Result = {}", "list", "set[int]"),
        ("Result = list[{}]", "int", "float"),
        ("Result = typing.Literal[{}]", "1", "2"),
        ("type Result = list[Result] | {}", "int", "str"),
        ("@dataclasses.dataclass; class Result: {}: int = 0", "net", "amount"),
        ("@attrs.define; class Result: net: {}", "int", "float"),
        ("class Result(typing.NamedTuple): {}: int", "net", "amount"),
        ("class Result(typing.TypedDict): {}: int", "net", "amount"),
        ("class Result(enum.IntEnum): A, B = {}", "1, 2", "2, 1"),
        ("class Result(msgspec.Struct, rename={}): net_price: int = 0", "None", "'camel'"),
        ("class Result(pydantic.BaseModel): net: int = pydantic.Field(0, {})", "", "alias='n'"),
        ("class Item(pydantic.BaseModel): {}: int = 0; Result = dict[str, Item | None]", "a", "b"),
        ("class Item: {}: int; class Base: item: Item; class Result(Base): next: Result", "a", "b"),
        ("class Result: {}: Undefined", "a", "b"),
    ],
)
def test_hash_changes_only_with_the_declared_type(template: str, before: str, after: str) -> None:
    hashes = [hash_type(define(template.format(part))) for part in (before, before, after)]
    assert hashes[0] == hashes[1] != hashes[2]


@pytest.mark.parametrize("serializer", [None, PickleSerializer("secret")])
def test_result_of_another_declared_type_is_a_miss(serializer: Any) -> None:
    text = create_codec(list, serializer=serializer).encode([1])
    assert create_codec(list, serializer=serializer).decode(text) == [1]
    assert create_codec(set[int], serializer=serializer).decode(text) is UNSET
    assert create_codec(explicit_type=set[int]).decode(text) is UNSET


@pytest.mark.parametrize("result", [{1: "one"}, {"point": (1, 2)}, [Size.SMALL], Counter("a")])
def test_serializer_that_changes_types_raises(result: Any) -> None:
    with pytest.raises(TypeError, match="cannot restore"):
        ResultCodec(round_trip, Any, json).encode(result)


def test_serializer_that_preserves_types_is_used() -> None:
    codec, result = ResultCodec(round_trip, Any, json), {"point": [1, 2.0, None]}
    assert codec.decode(codec.encode(result)) == result


class RangeError(Exception):
    """An object that can be pickled but not unpickled."""

    def __init__(self, low: int, high: int) -> None:
        super().__init__(f"{low} to {high}")


def test_result_that_cannot_be_unpickled_raises() -> None:
    with pytest.raises(TypeError, match="cannot restore"):
        ResultCodec(round_trip, Any, PickleSerializer("secret")).encode(RangeError(1, 2))


@pytest.mark.full
def test_models_keep_their_unset_fields() -> None:
    pydantic = pytest.importorskip("pydantic")
    address = pydantic.create_model("Address", city=(str, "Berlin"), street=(str, ""))
    user = pydantic.create_model("User", name=(str, ""), addresses=(list[address], []))
    users = [user(addresses=[address(city="Berlin"), address()]), user(name="Siti")]
    assert [copy.model_dump(exclude_unset=True) for copy in round_trip(users, list[user])] == [
        {"addresses": [{"city": "Berlin"}, {}]},
        {"name": "Siti"},
    ]
