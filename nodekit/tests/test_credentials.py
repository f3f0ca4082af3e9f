"""Tests of tokens that come from a function, and of CA files that change."""

import asyncio
import os
import sqlite3
import threading
from contextlib import closing
from contextvars import ContextVar
from itertools import count
from unittest import mock

import pytest

from nodekit.client import credentials
from nodekit.client.credentials import BearerToken, CaFile, follow_token_file
from nodekit.client.failover import Limits
from nodekit.client.group import NodeGroup
from nodekit.client.runtime import forking
from nodekit.client.settings import read_settings
from nodekit.client.transport.socket_transport import SocketTransport, run_inline
from nodekit.tests.test_tls import make_certificate, save_pem
from nodekit.tests.test_transports import RESPONSE, WRITE, scripted

REJECTION = b"HTTP/1.1 %d No\r\nServer: lock_manager\r\nContent-Length: 2\r\n\r\n{}"


def send(server, token, limits):
    group = NodeGroup(read_settings("lock_manager", server.address, token, None), SocketTransport())
    try:
        return run_inline(group.send(WRITE, limits))
    finally:
        run_inline(group.close())


def refresh(token):
    """Return the token after a new call of its function."""
    asyncio.run(token.compare(token.get(), asyncio.sleep))
    return token.get()


class BlockingFunction:
    """A token function whose second call blocks until it is released."""

    def __init__(self):
        self.value, self.calls = "old", 0
        self.is_blocked, self.released = threading.Event(), threading.Event()

    def __call__(self):
        value, self.calls = self.value, self.calls + 1
        if self.calls == 2:
            self.thread = threading.current_thread()
            self.is_blocked.set()
            self.released.wait(60)
        return value


@pytest.fixture
def function(monkeypatch):
    monkeypatch.setattr(credentials, "TOKEN_CACHE_S", 0)
    monkeypatch.setattr(credentials, "HUNG_CALL_S", 3600)
    function = BlockingFunction()
    yield function
    function.released.set()


def test_requests_use_the_previous_token_while_one_call_hangs(function):
    token = BearerToken(function)
    assert token.get() == "old"
    assert function.is_blocked.wait(30)
    function.value = "new"
    assert [token.get(), token.get(), function.calls] == ["old", "old", 2]
    assert function.thread is not threading.current_thread()


def test_quick_function_serves_the_next_request_without_a_rejection(monkeypatch):
    monkeypatch.setattr(credentials, "TOKEN_CACHE_S", 0)
    monkeypatch.setattr(credentials, "TOKEN_WAIT_S", 60)
    variable = ContextVar("token", default="old")
    token = BearerToken(variable.get)
    variable.set("new")
    assert token.get() == "new"


def test_hung_call_is_overtaken_and_its_result_is_discarded(function, monkeypatch):
    token = BearerToken(function)
    token.get()
    assert function.is_blocked.wait(30)
    function.value = "new"
    monkeypatch.setattr(credentials, "HUNG_CALL_S", 0)
    assert asyncio.run(token.compare("old", asyncio.sleep)).is_replaced
    monkeypatch.setattr(credentials, "TOKEN_CACHE_S", 3600)
    function.released.set()
    function.thread.join()
    assert token.get() == "new"


def test_forked_child_does_not_wait_for_its_parents_call(function, monkeypatch):
    token = BearerToken(function)
    token.get()
    assert function.is_blocked.wait(30)
    function.value = "new"
    monkeypatch.setattr(credentials, "TOKEN_WAIT_S", 60)
    monkeypatch.setattr(forking, "generation", lambda: -1)
    assert token.get() == "new"
    function.value = "newer"
    monkeypatch.setattr(credentials, "TOKEN_CACHE_S", 3600)
    with mock.patch.object(threading, "get_ident", return_value=function.thread.ident):
        monkeypatch.setattr(credentials, "start_thread_or_greenlet", lambda call, _: call())
        assert run_inline(token.compare("new", asyncio.sleep)).is_replaced


def test_rejection_waits_for_a_call_that_starts_after_it(function):
    async def release(duration_s):
        function.released.set()
        await asyncio.sleep(duration_s)

    token = BearerToken(function)
    token.get()
    assert function.is_blocked.wait(30)
    function.value = "new"
    assert asyncio.run(token.compare("old", release)).is_replaced


def test_timeout_ends_the_wait_for_a_hung_function(function):
    with scripted(REJECTION % 401) as server:
        assert send(server, function, Limits(1)).status == 401
    assert function.thread.is_alive()


def test_cancellation_ends_the_wait_for_a_hung_function(function):
    def check_canceled():
        if server.requests:
            raise InterruptedError

    with scripted(REJECTION % 401) as server, pytest.raises(InterruptedError):
        send(server, function, Limits(3600, check_canceled=check_canceled))


@pytest.mark.parametrize("status", [401, 403])
def test_rejected_request_is_repeated_with_the_new_token(status):
    with scripted(REJECTION % status, RESPONSE) as server:
        response = send(server, lambda: "new" if server.requests else "old", Limits(30, retry_s=0))
    assert (response.status, response.definite) == (200, True)
    assert [b"Bearer new\r\n" in request for request in server.requests] == [False, True]


@pytest.mark.parametrize("token", ["fixed", lambda: "fixed"])
def test_request_is_not_repeated_with_the_same_token(token):
    with scripted(REJECTION % 401) as server:
        assert send(server, token, Limits(30)).status == 401


def test_new_token_is_retried_until_the_node_has_loaded_it(monkeypatch):
    monkeypatch.setattr(credentials, "TOKEN_ROLLOUT_S", 60)
    monkeypatch.setattr("nodekit.client.failover.tokens.TOKEN_ROLLOUT_S", 60)
    with scripted(*[REJECTION % 401] * 3, RESPONSE) as server:
        assert send(server, lambda: "new" if server.requests else "old", Limits(60)).status == 200


@pytest.mark.parametrize("status", [401, 403])
def test_function_with_endless_new_tokens_ends_in_the_rejection(status):
    numbers = count()
    with scripted(*[REJECTION % status] * 50) as server:
        assert send(server, lambda: f"token{next(numbers)}", Limits(3600)).status == status


@pytest.mark.parametrize("content", [None, "", "two\nlines", "sécret"])
def test_unusable_file_keeps_the_previous_token(tmp_path, caplog, content):
    path = tmp_path / "token"
    path.write_text("first\n")
    token = BearerToken(follow_token_file(path, lambda file: file.read_text("utf-8").strip()))
    path.unlink()
    if content is not None:
        path.write_text(content, "utf-8")
    assert [refresh(token), refresh(token)] == ["first", "first"]
    assert len(caplog.records) == 1
    assert not content or content not in caplog.text
    path.write_text("second\r\n")
    assert refresh(token) == "second"


def test_thread_bound_function_is_reported_and_stays_out_of_the_callers_thread(caplog):
    with closing(sqlite3.connect(":memory:")) as database:
        tokens = iter(["old", "new"])
        token = BearerToken(lambda: database.execute("SELECT ?", [next(tokens)]).fetchone()[0])
        assert refresh(token) == "old"
    assert "ProgrammingError" in caplog.text
    assert "must work in any thread" in caplog.text


def test_function_may_use_its_own_client(monkeypatch):
    monkeypatch.setattr(credentials, "HUNG_CALL_S", 3600)

    def log_in():
        if tokens:  # The login is rejected too, and must not wait for this call.
            asyncio.run(tokens[0].compare(tokens[0].get(), asyncio.sleep))
        return "second" if tokens else "first"

    tokens = []
    tokens.append(BearerToken(log_in))
    assert refresh(tokens[0]) == "second"


def test_coroutine_function_is_rejected():
    async def read_token():
        return "token"

    with pytest.raises(TypeError, match="coroutine"):
        BearerToken(read_token)  # type: ignore[arg-type]


def test_ca_file_follows_changes_and_survives_damage(tmp_path, monkeypatch):
    def trusted_names():
        return [entry["subject"][0][0][1] for entry in ca_file("url").get_ca_certs()]

    path = save_pem(tmp_path, "ca", make_certificate("old"))
    os.utime(path, (0, 0))  # Coarse timestamps could otherwise hide a change.
    monkeypatch.chdir(tmp_path)
    ca_file = CaFile(path.name)
    monkeypatch.chdir(tmp_path.parent)
    assert trusted_names() == ["old"]
    save_pem(tmp_path, "ca", make_certificate("new"))
    assert trusted_names() == ["new"]
    path.write_text("garbage")
    assert trusted_names() == ["new"]
