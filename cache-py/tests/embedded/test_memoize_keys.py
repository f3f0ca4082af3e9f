"""Keys of memoized calls, which must be equal across processes only for equal calls."""

import dataclasses
import datetime as dt
import enum
import inspect
from collections import Counter, OrderedDict, defaultdict, namedtuple
from collections.abc import Callable, Sequence
from decimal import Decimal
from typing import Annotated, Any, NamedTuple, Optional
from uuid import UUID

import msgspec
import pytest

from mesi_cache import CacheNode
from mesi_cache.core.stored_form import is_safe_path

pytestmark = pytest.mark.full


class Color(enum.Enum):
    RED = "red"
    BLUE = "blue"


class Paint(enum.StrEnum):
    RED = "red"


class Level(enum.IntEnum):
    LOW = 1


class Permissions(enum.Flag):
    READ = 1
    WRITE = 2


@dataclasses.dataclass(frozen=True)
class Point:
    x: int
    y: int = 2


@dataclasses.dataclass
class Settings(dict):
    name: str


class Query(msgspec.Struct):
    x: int
    y: int = 2


class Pair(NamedTuple):
    x: int
    y: int


NOON = dt.datetime(2026, 12, 18, 12)
UTC_PLUS_7 = dt.timezone(dt.timedelta(hours=7))
ID = UUID(int=5)

# These must all have different keys, although JSON, == or hash() conflate many of them.
VALUES: list[Any] = [
    None,
    True,
    False,
    0,
    1,
    1.0,
    "1",
    "true",
    "null",
    "",
    2**70,
    10**400,
    1e16,
    10**16,
    float("inf"),
    float("-inf"),
    float("nan"),
    "inf",
    "nan",
    b"a",
    bytearray(b"a"),
    "YQ==",
    "a",
    NOON,
    NOON.date(),
    NOON.isoformat(),
    NOON.date().isoformat(),
    NOON.time(),
    "12:00:00",
    NOON.replace(tzinfo=dt.UTC),
    NOON.replace(tzinfo=UTC_PLUS_7),
    dt.timedelta(1),
    "P1D",
    ID,
    str(ID),
    Decimal(1),
    Decimal("1.5"),
    "1.5",
    1.5,
    Decimal("NaN"),
    Color.RED,
    Color.BLUE,
    Paint.RED,
    "red",
    "RED",
    Level.LOW,
    Permissions.READ,
    Permissions.READ | Permissions.WRITE,
    [],
    (),
    set(),
    frozenset(),
    {},
    [1],
    (1,),
    {1},
    frozenset({1}),
    {1: None},
    {"1": None},
    {True: None},
    [None],
    [[]],
    [()],
    [1, 2],
    (1, 2),
    {1, 2},
    Pair(1, 2),
    [2, 1],
    {"x": 1, "y": 2},
    Point(1),
    Query(1),
    Point(2),
    OrderedDict(x=1, y=2),
    OrderedDict(y=2, x=1),
    {"x": 1, "y": 2.0},
    {"x": 1, "y": Decimal(2)},
    [NOON],
    [str(NOON)],
    {"at": NOON},
    {"at": [ID]},
    {NOON.date(): 1},
    {"2026-12-18": 1},
    {(1, 2): 3},
    [{1}],
    [{"1"}],
    int,
    "int",
    str,
    Color,
    Point,
]

ANNOTATIONS: list[Any] = [
    Any,
    int,
    float,
    str,
    bytes,
    dt.date,
    dt.datetime,
    UUID,
    Decimal,
    Color,
    Paint,
    Level,
    Point,
    Query,
    Pair,
    UUID | None,
    Optional[dt.date],  # noqa: UP045
    UUID | str,
    dt.date | dt.datetime,
    Annotated[UUID, "user ID"],
    Annotated[int, {}],
    list,
    list[int],
    list[UUID],
    tuple,
    tuple[int, int],
    tuple[int, ...],
    set[int],
    frozenset[str],
    dict,
    dict[int, None],
    dict[str, UUID],
    dict[dt.date, int],
    list[dt.datetime] | None,
    Sequence[UUID],
    list[set[int]],
    Callable[[], int],
    "Hidden",
]


@pytest.fixture(scope="module")
def cache() -> CacheNode:
    return CacheNode(addr="127.0.0.1:9000")  # Computing keys does not need a running node.


def key_function(
    function: Callable[..., Any], cache: CacheNode, **options: Any
) -> Callable[..., str]:
    return cache.memoize(**options)(function).key


@pytest.mark.parametrize("annotation", ANNOTATIONS, ids=str)
def test_distinct_values_have_distinct_keys(annotation: Any, cache: CacheNode) -> None:
    async def f(value: Any) -> None: ...

    f.__annotations__["value"] = annotation
    key = key_function(f, cache, prefix="f")
    values_by_key: dict[str, Any] = {}
    for value in VALUES:
        first_value = values_by_key.setdefault(key(value), value)
        assert first_value is value, f"{first_value!r} and {value!r}"
        assert len(key(value).encode()) <= 256


class DriverUuid(UUID): ...


class OrmList(list): ...  # type: ignore[type-arg]


class DatetimeSubclass(dt.datetime): ...


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ({1, 9, 17}, {17, 9, 1}),
        ({"x", "y", "z"}, {"z", "y", "x"}),
        (frozenset({(1, "a"), (2, "b")}), frozenset({(2, "b"), (1, "a")})),
        (NOON.replace(tzinfo=UTC_PLUS_7), dt.datetime.fromisoformat("2026-12-18T12:00+07:00")),
        (Counter("aab"), Counter(a=2, b=1)),
    ],
)
@pytest.mark.parametrize("annotated", [False, True])
def test_same_values_have_same_key(one: Any, other: Any, annotated: bool, cache: CacheNode) -> None:
    async def f(value: Any) -> None: ...

    if annotated:
        f.__annotations__["value"] = type(other)
    key = key_function(f, cache, prefix="f")
    assert one == other
    assert key(one) == key(other)


async def plain(a: Any, b: Any = 2, *, c: Any = 3) -> None: ...
async def variadic(*a: Any, **k: Any) -> None: ...
async def keyword_only(*, z: Any, b: Any) -> None: ...
async def person(id: UUID, on: dt.date | None = None) -> None: ...
async def many(ids: list[UUID], pair: tuple[int, int], days: dict[int, dt.date]) -> None: ...
async def typed(point: Point, query: Query, pair: Pair, color: Color, price: Decimal) -> None: ...


class Shop:
    async def load(self, i: int) -> None: ...

    @classmethod
    async def make(cls, i: int) -> None: ...


@pytest.mark.parametrize(
    ("function", "args", "kwargs", "arguments"),
    [
        (plain, (1,), {}, '[1,2,{"c":3}]'),
        (plain, (), {"c": None, "a": "é"}, '["é",2,{"c":null}]'),
        (plain, (1.5, [True, "x", {"a": 1e30}]), {}, '[1.5,[true,"x",{"a":1e30}],{"c":3}]'),
        (plain, ("\x00",), {}, '["\\u0000",2,{"c":3}]'),
        (plain, ("é" * 101,), {}, "#dcc1dcea67d6ddee9ae8516f1ff46f61"),
        (variadic, (1, 2), {}, "[1,2]"),
        (variadic, (1,), {"z": 1, "b": 2}, '[1,{"z":1,"b":2}]'),
        (keyword_only, (), {"z": 1, "b": 2}, '[{"b":2,"z":1}]'),
        (
            plain,
            (NOON.replace(tzinfo=dt.UTC),),
            {},
            '[datetime.datetime("2026-12-18T12:00:00Z"),2,{"c":3}]',
        ),
        (person, (ID,), {}, f'["{ID}",null]'),
        (person, (ID, NOON.date()), {}, f'["{ID}","2026-12-18"]'),
        (many, ([ID], (1, 2), {1: NOON.date()}), {}, f'[["{ID}"],[1,2],{{"1":"2026-12-18"}}]'),
        (
            typed,
            (Point(1), Query(1), Pair(1, 2), Color.RED, Decimal(10)),
            {},
            '[{"x":1,"y":2},{"x":1,"y":2},[1,2],"red","10"]',
        ),
        (Shop().load, (1,), {}, "[1]"),
        (Shop.make, (1,), {}, "[1]"),
    ],
)
def test_key_format_is_stable(
    function: Any, args: Any, kwargs: Any, arguments: str, cache: CacheNode
) -> None:
    assert key_function(function, cache, prefix="f")(*args, **kwargs) == f"f:{arguments}"


@pytest.mark.parametrize("prefix", ["f", "shop/", "a//b", ".."])
@pytest.mark.parametrize("text", ["a/b", "https://example.com/", "../x", "C:\\dumps\\"])
def test_keys_are_valid_at_an_http_origin(prefix: str, text: str, cache: CacheNode) -> None:
    for options in ({}, {"key": lambda a: a}):
        assert is_safe_path(key_function(plain, cache, prefix=prefix, **options)(text))


def test_key_text_cannot_imitate_a_hash(cache: CacheNode) -> None:
    key = key_function(plain, cache, prefix="f", key=lambda a: a)
    hashed = key("x" * 300)
    assert key(hashed.removeprefix("f:")) != hashed


@pytest.mark.parametrize(
    "value",
    [
        object(),
        DriverUuid(int=5),
        OrmList([1]),
        DatetimeSubclass(2026, 1, 1),
        Settings("a"),
        defaultdict(lambda: 1),
        namedtuple("Row", "id")(1),  # Another class of this name can have other fields.
        dataclasses.make_dataclass("Row", ["id"])(1),
        print,
        lambda: 1,
        memoryview(b"a"),
        1j,
        "\ud800",
        [iter("")],
    ],
)
def test_unsupported_arguments_are_rejected(value: Any, cache: CacheNode) -> None:
    key = key_function(plain, cache, prefix="f")
    with pytest.raises(TypeError, match="key="):
        key(value)
    cyclic: list[Any] = []
    cyclic.append(cyclic)
    with pytest.raises(TypeError, match="key="):
        key(cyclic)


def test_key_function_must_return_string(cache: CacheNode) -> None:
    async def f(i: int) -> None: ...

    with pytest.raises(TypeError, match="not a string"):
        key_function(f, cache, key=lambda i: i)(7)


def test_keyword_arguments_differ_from_positional_dict(cache: CacheNode) -> None:
    key = key_function(variadic, cache, prefix="f")
    assert len({key(1), key(1, {"a": 2}), key(1, a=2), key(1, {"a": 2}, a=2), key(1, {})}) == 5


def test_memoized_method_binds_like_a_method(cache: CacheNode) -> None:
    class Api:
        def __init__(self, shop: str) -> None:
            self.shop = shop

        @cache.memoize(prefix="page", key=lambda self, n=1: f"{self.shop}/{n}")
        async def page(self, n: int = 1) -> int:
            """Return one page."""
            return n

        @cache.memoize(prefix="create")
        @classmethod
        async def create(cls, n: int = 1) -> int:
            return n

        @staticmethod
        @cache.memoize(prefix="free")
        async def free(n: int) -> int:
            return n

    api = Api("a")
    assert api.page.key(2) == Api.page.key(api, 2) == "page:a/2"
    assert api.free.key(2) == Api.free.key(2) == "free:[2]"
    assert inspect.iscoroutinefunction(api.page)
    assert list(inspect.signature(api.page).parameters) == ["n"]
    assert (api.page.__name__, api.page.__doc__) == ("page", "Return one page.")
    assert api.page == api.page
    assert api.page != Api("b").page
    with pytest.raises(TypeError, match="on an instance"):
        Api.page.key(2)
