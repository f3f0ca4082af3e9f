"""`memoize` resolves annotations, whether Python defers them or a module makes them strings."""

import sys
from datetime import date
from types import ModuleType

import pytest

from cache_support.embedded_nodes import nodes

PROGRAM = """
import dataclasses
from datetime import date
from typing import TYPE_CHECKING

import msgspec

if TYPE_CHECKING:
    from elsewhere import Connection

calls = []

@cache.memoize()
async def older(user: User) -> User:
    calls.append("older")
    return User(user.age + 1)

@cache.memoize()
async def visits(day: Day) -> Page[Visit]:
    calls.append("visits")
    return Page([Visit(day)])

@cache.memoize()
async def first[T](days: list[T], day: date) -> T:
    calls.append("first")
    return days[0]

@cache.memoize()
async def partly_known(day: date, connection: Connection | None = None) -> list[Connection]:
    calls.append("partly_known")
    return [day]

type Day = date

class User(msgspec.Struct):
    age: int

class Page[T](msgspec.Struct):
    items: list[T]

@dataclasses.dataclass
class Visit:
    day: Day
"""
DAY = date(2026, 12, 18)


@pytest.mark.parametrize(
    "header", ["", "from __future__ import annotations"], ids=["deferred", "strings"]
)
async def test_annotations_resolve(tmp_path, monkeypatch, header):
    shop = ModuleType("shop")
    monkeypatch.setitem(sys.modules, "shop", shop)
    async with nodes(1, tmp_path) as (cache,):
        vars(shop)["cache"] = cache
        exec(header + PROGRAM, vars(shop))  # noqa: S102 - trusted
        for _ in range(2):
            assert await shop.older(shop.User(1)) == shop.User(2)
            assert await shop.visits(DAY) == shop.Page([shop.Visit(DAY)])
            assert await shop.first([DAY], DAY) == DAY
            assert await shop.partly_known(DAY) == [DAY]
    assert shop.calls == ["older", "visits", "first", "partly_known"]
    # An argument has no type tag in the key if its annotation was resolved.
    assert shop.older.key(shop.User(1)) == 'shop.older:[{"age":1}]'
    assert shop.visits.key(DAY) == 'shop.visits:["2026-12-18"]'
    assert shop.first.key([], DAY) == 'shop.first:[[],"2026-12-18"]'
    assert shop.partly_known.key(DAY) == 'shop.partly_known:["2026-12-18",null]'
