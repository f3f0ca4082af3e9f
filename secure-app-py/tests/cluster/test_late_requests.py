"""A request that reaches its node after the call has ended must not replace a later write."""

import asyncio
import secrets
from collections.abc import Callable
from contextlib import closing
from typing import Any, NamedTuple

import pytest

from secure_store import NotFound, SecureClient, Trust, Unavailable, blocking
from store_support.cluster import DEADLINE_S
from store_support.shared_pair import ADMIN_TOKEN, running_store
from testkit.cluster.client_calls import public_methods
from testkit.cluster.late_requests import Ending, LateRequests

pytestmark = [pytest.mark.cluster, pytest.mark.full]

type Call = Callable[..., Any]  # It takes a client and the name of a key, a role or an AppRole.
CLIENTS = pytest.mark.parametrize(
    "client_class", [SecureClient, blocking.SecureClient], ids=["async", "sync"]
)


class Write(NamedTuple):
    """A write, a later one that it could replace, and a read that would show that."""

    earlier: Call
    later: Call
    read: Call


def rules(verb):
    return [{"pattern": "a/*", "verbs": [verb]}]


def key_write(earlier, later=lambda store, key: store.set(key, "later")):
    return Write(earlier, later, lambda store, key: store.history(key))


def policy_write(earlier):
    return Write(
        earlier, lambda store, role: store.put_policy(role, rules("list")), lambda s, r: s.policy(r)
    )


# Each write finds a policy, an AppRole, and a key whose first version is deleted.
ORDERED_WRITES = {
    "set": key_write(lambda store, key, **options: store.set(key, "late", **options)),
    "set_bytes": key_write(lambda store, key, **options: store.set_bytes(key, b"late", **options)),
    "delete": key_write(lambda store, key, **options: store.delete(key, **options)),
    "undelete": key_write(lambda store, key, **options: store.undelete(key, version=1, **options)),
    "destroy": key_write(lambda store, key, **options: store.destroy(key, **options)),
    "txn": key_write(
        lambda store, key, **options: store.txn(
            [{"op": "set", "key": name, "value": "late"} for name in (f"{key}-2", key)], **options
        )
    ),
    "put_policy": policy_write(
        lambda store, role, **options: store.put_policy(role, rules("write"), **options)
    ),
    "delete_policy": policy_write(
        lambda store, role, **options: store.delete_policy(role, **options)
    ),
}
# No later write can restore what these remove, so only their retries matter.
REVOCATIONS = {
    "revoke_token": lambda store, _, token, __: store.revoke_token(token.accessor),
    "destroy_secret_id": lambda store, name, _, secret: store.destroy_secret_id(
        name, secret.accessor
    ),
    "delete_approle": lambda store, name, *_: store.delete_approle(name),
}
# The nodes would execute each copy of these requests.
SENT_ONCE = {
    "put_approle": lambda store, name, _: store.put_approle(name, "user"),
    "create_secret_id": lambda store, name, _: store.create_secret_id(name),
    "create_token": lambda store, *_: store.create_token("user"),
    "create_child_token": lambda store, *_: store.create_child_token(),
    "adopt_tokens": lambda store, *_: store.adopt_tokens("file:other"),
    "renew_self": lambda store, *_: store.renew_self(),
    "ask": lambda store, key, url: store.ask(url, "POST", "/set", {"key": key, "value": 1}),
}
# A late copy of these can only revoke the same token again, or issue one that is never delivered.
OWN_TOKEN = {"login", "login_jwt", "revoke_self"}
OTHER_METHODS = {
    *(
        "get",
        "get_json",
        "get_bytes",
        "get_prefix",
        "list",
        "history",
        "watch",
        "tokens",
        "capabilities",
    ),
    *("policies", "policy", "check_policy", "approle", "approles", "secret_ids"),
    *("close", "context", "inner"),
}


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    with running_store(tmp_path_factory.mktemp("pair"), "--replication=available") as running:
        running.cluster.kill(1)  # The replica would forward the requests around the relay.
        asyncio.run(running.cluster.wait_unlinked())
        yield running


@pytest.fixture
def observer(store):
    with store.client() as client:
        yield client


@pytest.fixture
def name(observer):
    name = f"n{secrets.token_hex(8)}"
    observer.set(name, "first")
    observer.delete(name)
    observer.set(name, "second")
    observer.put_policy(name, rules("read"))
    observer.put_approle(name, "user")
    return name


@pytest.fixture
def relay(store):
    with closing(LateRequests(store.cluster.url(0).removeprefix("https://"))) as late_requests:
        yield late_requests


@pytest.fixture
def connect(store, relay):
    clients = []

    def create(client_class=blocking.SecureClient, timeout_s=DEADLINE_S):
        trust = Trust(cert=[store.certificate])
        clients.append(client_class(relay.address, ADMIN_TOKEN, tls=trust, timeout=timeout_s))
        relay.call(clients[-1].policies)  # The relay must hold a request, and not a handshake.
        return clients[-1]

    yield create
    for client in clients:
        relay.call(client.close)


def check_unknown(result):
    assert isinstance(result, Unavailable), result
    assert not result.definite
    assert "may still" in str(result)


@CLIENTS
def test_every_method_is_classified(client_class):
    writes = {*ORDERED_WRITES, *REVOCATIONS, *SENT_ONCE, *OWN_TOKEN}
    assert public_methods(client_class) - OTHER_METHODS == writes


@CLIENTS
@pytest.mark.parametrize("ending", Ending)
@pytest.mark.parametrize("method", ORDERED_WRITES)
@pytest.mark.parametrize("has_key", [False, True])
def test_late_request_leaves_the_later_write(
    relay, connect, observer, name, client_class, method, ending, has_key
):
    write = ORDERED_WRITES[method]
    client = connect(client_class, 1 if ending is Ending.TIMED_OUT else DEADLINE_S)

    options = {"idempotency_key": name} if has_key else {}
    result = relay.call_with_late_request(lambda: write.earlier(client, name, **options), ending)
    relay.call(lambda: write.later(client, name))
    confirmed = write.read(observer, name)
    relay.release()

    assert write.read(observer, name) == confirmed
    if ending is Ending.TIMED_OUT:
        check_unknown(result)
    else:
        assert isinstance(result, BaseException) == (ending is Ending.INTERRUPTED), result


@CLIENTS
@pytest.mark.parametrize("method", REVOCATIONS)
def test_retried_revocation_leaves_a_new_approle(
    relay, connect, observer, name, client_class, method
):
    client = connect(client_class)
    credentials = observer.create_token("user"), observer.create_secret_id(name)
    result = relay.call_with_late_request(
        lambda: REVOCATIONS[method](client, name, *credentials), Ending.RETRIED
    )
    assert not isinstance(result, BaseException), result
    observer.put_approle(name, "user")
    observer.create_secret_id(name)
    confirmed = observer.secret_ids(name)
    relay.release()
    assert observer.secret_ids(name) == confirmed


@CLIENTS
@pytest.mark.parametrize("method", SENT_ONCE)
def test_write_without_idempotency_is_not_retried(relay, connect, name, client_class, method):
    client, url = connect(client_class), f"https://{relay.address}"
    relay.call(lambda: client.ask(url, "GET", "/policies"))  # `ask` has its own connections.
    check_unknown(
        relay.call_with_late_request(lambda: SENT_ONCE[method](client, name, url), Ending.RETRIED)
    )


@CLIENTS
@pytest.mark.parametrize("options", [{}, {"expected_version": 1}], ids=["404", "409"])
def test_rejected_retry_has_an_unknown_outcome(relay, connect, observer, client_class, options):
    client, key = connect(client_class), secrets.token_hex(8)
    check_unknown(
        relay.call_with_late_request(lambda: client.delete(key, **options), Ending.RETRIED)
    )
    relay.call(lambda: client.set(key, "later"))
    relay.release()
    assert observer.get(key).value == "later"


@pytest.mark.parametrize("options", [{}, {"idempotency_key": "later"}])
def test_transaction_cancels_all_earlier_writes(relay, connect, observer, name, options):
    client, keys = connect(), [name, f"{name}/2"]
    for key in (*keys, name):
        client.policies()
        relay.call_with_late_request(lambda key=key: client.set(key, "late"), Ending.INTERRUPTED)
    client.txn([{"op": "set", "key": key, "value": "later"} for key in keys], **options)
    relay.release()
    assert [observer.get(key).value for key in keys] == ["later"] * 2


def test_interrupted_write_can_be_repeated_with_its_idempotency_key(relay, connect, observer, name):
    client = connect()
    relay.call_with_late_request(
        lambda: client.set(name, 3, idempotency_key=name), Ending.INTERRUPTED
    )
    assert client.set(name, 3, idempotency_key=name).version == 3
    relay.release()
    assert observer.get(name).version == 3


def test_earlier_write_is_canceled_with_its_own_token(relay, connect, observer, name):
    client = connect()
    relay.call_with_late_request(lambda: client.delete_approle(name), Ending.INTERRUPTED)
    client.inner()._session.set_token(observer.create_token("admin").token)
    observer.delete_approle(name)
    client.put_approle(name, "user")
    relay.release()
    assert name in observer.approles()


def test_each_of_several_concurrent_writes_is_superseded(relay, connect, observer, name):
    client, keys = connect(SecureClient, 1), [f"{name}/{number}" for number in range(3)]

    async def set_all(keys):
        return await asyncio.gather(
            *(client.set(key, "late") for key in keys), return_exceptions=True
        )

    relay.call(lambda: set_all([name] * 3))  # This opens the connections.
    for result in relay.call_with_late_request(lambda: set_all(keys), Ending.TIMED_OUT):
        check_unknown(result)
    with pytest.raises(NotFound):  # This changes nothing, and so supersedes nothing.
        relay.call(lambda: client.delete(keys[0]))
    for key in keys:
        relay.call(lambda key=key: client.set(key, "later"))
    relay.release()
    assert [observer.get(key).value for key in keys] == ["later"] * 3
