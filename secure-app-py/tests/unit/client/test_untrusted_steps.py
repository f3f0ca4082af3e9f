"""A certificate error in a step that precedes a request is not reported as an outage."""

import asyncio
from pathlib import Path
from typing import Never
from unittest.mock import MagicMock

import pytest

from secure_store import Unavailable, Untrusted
from secure_store.client._login import FileLogin, is_failed_login
from secure_store.client._write_order import WriteOrder


async def distrust(_: object) -> Never:
    raise Untrusted("certificate verify failed")


async def test_cancellation_of_an_earlier_write() -> None:
    async def time_out(_: bool) -> Never:
        raise Unavailable("timed out", definite=False)

    order = WriteOrder(MagicMock(), cancel=distrust)
    with pytest.raises(Unavailable, match="timed out"):
        await order.send(time_out, "first", ["k"])
    with pytest.raises(Untrusted, match=r"not sent.*certificate"):
        await order.send(time_out, "second", ["k"])


async def test_repeated_login(tmp_path: Path) -> None:
    (tmp_path / "jwt").write_text("a.b.c", encoding="utf-8")
    login = FileLogin(tmp_path / "jwt", distrust, MagicMock(token="old"), asyncio.sleep, 1)
    with pytest.raises(Untrusted, match="certificate") as caught:
        await login.replace("old")
    assert not is_failed_login(caught.value)  # A watch would retry such a login forever.
