"""Keys of memoized calls, which must be equal across processes only for equal calls."""

import dataclasses
import datetime as dt
import enum
import functools
import inspect
import os
import subprocess
import sys
from collections import Counter, OrderedDict
from collections.abc import Callable, Sequence
from decimal import Decimal
from pathlib import Path
from types import SimpleNamespace
from typing import Annotated, Any, NamedTuple, Optional
from uuid import UUID

import msgspec
import pytest

from mesi_cache import CacheNode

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
class WithIgnoredField:
    x: int
    note: str = dataclasses.field(default="", compare=False)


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
        (DriverUuid(int=5), ID),
        (OrmList([1, "a"]), [1, "a"]),
        (DatetimeSubclass(2026, 12, 18, 12, tzinfo=UTC_PLUS_7), NOON.replace(tzinfo=UTC_PLUS_7)),
        ({1, 9, 17}, {17, 9, 1}),
        ({"x", "y", "z"}, {"z", "y", "x"}),
        (frozenset({(1, "a"), (2, "b")}), frozenset({(2, "b"), (1, "a")})),
        ({"a": 1, "b": {"c": 1, "d": 2}}, {"b": {"d": 2, "c": 1}, "a": 1}),
        ({1: "a", 2: "b"}, {2: "b", 1: "a"}),
        (Counter("ab"), Counter("ba")),
        (WithIgnoredField(1, "one note"), WithIgnoredField(1, "another note")),
        (Decimal("1.50"), Decimal("1.5")),
        (Decimal("1E+2"), Decimal(100)),
        (0.0, -0.0),
        ([0.0], [-0.0]),
    ],
)
@pytest.mark.parametrize("annotated", [False, True])
def test_equal_values_have_same_key(
    one: Any, other: Any, annotated: bool, cache: CacheNode
) -> None:
    async def f(value: Any) -> None: ...

    if annotated:
        f.__annotations__["value"] = type(other)
    key = key_function(f, cache, prefix="f")
    assert one == other
    assert key(one) == key(other)


class Nanoseconds(dt.datetime):
    """A datetime subclass that is not equal to its conversion to the base class."""

    def __eq__(self, other: object) -> bool:
        return self is other

    __hash__ = dt.datetime.__hash__


async def plain(a: Any, b: Any = 2, *, c: Any = 3) -> None: ...
async def variadic(*a: Any, **k: Any) -> None: ...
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
        (variadic, (1,), {"z": 1, "b": 2}, '[1,{"b":2,"z":1}]'),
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


KEY_PRINTING_PROGRAM = """
import enum, sys
from mesi_cache import CacheNode

cache = CacheNode(addr="127.0.0.1:9000")

class Repository:
    def __init__(self, table): self.table = table
    async def load(self, i): ...
    @classmethod
    async def make(cls, i): ...

class Users(Repository):
    @cache.memoize(key=lambda self, i: str(i))
    async def page(self, i): ...

def loader(table):
    async def load(i): return table
    return load

def factory():
    async def inner(i): ...
    return inner

async def load(i): ...
users = Users("users")
methods = (Repository("x").load, users.load, Repository.make, Users.make)
for function in (load, *methods, factory(), loader("a")):
    print(cache.memoize()(function).key(1))
print(users.page.key(1))
print(cache.memoize()(load).key({"b", "a", "c", ("x", 1), None, enum.Enum}))
"""


def test_keys_are_identical_across_processes() -> None:
    """Keys must not depend on PYTHONHASHSEED."""
    service = str(Path(__file__).parents[2])
    processes = [
        subprocess.Popen(
            [sys.executable, "-c", KEY_PRINTING_PROGRAM],
            env={**os.environ, "PYTHONHASHSEED": seed, "PYTHONPATH": service},
            stdout=subprocess.PIPE,
            text=True,
        )
        for seed in ("1", "2")
    ]
    lines = [process.communicate()[0].splitlines() for process in processes]
    assert lines[0] == lines[1]
    assert lines[0][:-1] == [
        "__main__.load:[1]",
        "__main__.Repository.load:[1]",
        "__main__.Users.load:[1]",
        "__main__.Repository.make:[1]",
        "__main__.Users.make:[1]",
        "__main__.factory.<locals>.inner:[1]",
        '__main__.loader.<locals>.load{table="a"}:[1]',
        "__main__.Users.page:1",
    ]


def loader(table: Any) -> Callable[..., Any]:
    async def load(i: int) -> Any:
        return table, i

    return load


def wrapped(function: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(function)
    async def wrapper(*args: Any) -> Any:
        return await function(*args)

    return wrapper


def test_closures_with_different_values_have_different_keys(cache: CacheNode) -> None:
    captured: list[Any] = [
        "users",
        "orders",
        1,
        True,
        ("a", 1),
        Color.RED,
        Point,
        Query,
        plain,
        ID,
        Path("a"),
        Path("b"),
        lambda: 1,
        lambda: 2,
    ]
    functions = [loader(value) for value in captured]
    functions += [wrapped(loader(value)) for value in ("wrapped", "as well")]
    keys = [key_function(value, cache)(1) for value in functions]
    assert len(set(keys)) == len(keys)
    assert key_function(loader("users"), cache)(1) == keys[0]


def test_indistinguishable_functions_are_rejected(cache: CacheNode) -> None:
    class Table:
        """An object that cannot be compared across processes."""

        async def load(self, i: int) -> None: ...

    table, other = Table(), Table()
    for first, second in (
        (loader(table), loader(other)),
        (loader([table]), loader([other])),
        (table.load, other.load),
        (wrapped(wrapped(loader({"a": table}))), wrapped(wrapped(loader({"b": table})))),
    ):
        memoized = cache.memoize()(first)
        duplicate = cache.memoize(ttl=1)(first)  # The same function is allowed.
        assert memoized.key(1) == duplicate.key(1)
        with pytest.raises(TypeError, match="prefix="):
            cache.memoize()(second)
        assert cache.memoize(prefix="other")(second).key(1) == "other:[1]"
        memoized.app = memoized  # A reference cycle, as between an app and its handlers.
        del memoized, duplicate
        # The first function is no longer referenced, so its name is free again.
        cache.memoize()(second)


@pytest.mark.parametrize(
    "make",
    [lambda name: [name], lambda name: {"t": name}, lambda name: SimpleNamespace(table=name)],
)
def test_name_is_not_reused_with_different_data(make: Callable[[str], Any]) -> None:
    cache = CacheNode(addr="127.0.0.1:9000")
    key = key_function(loader(make("users")), cache)(1)
    assert key_function(loader(make("users")), cache)(1) == key
    with pytest.raises(TypeError, match="prefix="):
        cache.memoize()(loader(make("orders")))


def test_shared_mutable_variable_may_change() -> None:
    cache, calls = CacheNode(addr="127.0.0.1:9000"), [0]
    key = key_function(loader(calls), cache)(1)
    calls.append(1)
    assert key_function(loader(calls), cache)(1) == key


def test_classes_from_one_factory_have_different_keys(cache: CacheNode) -> None:
    def model(name: str) -> Any:
        class Model:
            table = name

            @cache.memoize()
            @classmethod
            async def load(cls, i: int) -> None: ...

        return Model.load

    assert model("users").key(1) == model("users").key(1) != model("orders").key(1)


def test_two_functions_with_same_name_are_rejected(cache: CacheNode) -> None:
    """Handlers are often all named `_`."""
    module: dict[str, Any] = {"__name__": "shop", "cache": cache}
    handler = "@cache.memoize()\nasync def _(): return {}\n"
    exec(compile(handler.format(1), "shop.py", "exec"), module)  # noqa: S102 - trusted source
    first = module["_"]
    exec(compile(handler.format(1), "shop.py", "exec"), module)  # noqa: S102 - same code again
    with pytest.raises(TypeError, match="prefix="):
        exec(compile(handler.format(2), "shop.py", "exec"), module)  # noqa: S102 - different code
    exec(compile(handler.format(2), "cell 2", "exec"), module)  # noqa: S102 - a notebook cell
    assert first.key() == "shop._:[]"


@pytest.mark.parametrize(
    "value",
    [
        object(),
        Nanoseconds(2026, 1, 1),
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
    with pytest.raises(TypeError, match="prefix="):
        key_function(functools.partial(f, 1), cache)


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
