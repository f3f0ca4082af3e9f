"""Tests of Terraform's `http` backend against a running pair of nodes."""

import base64
import json
import ssl
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPSConnection
from urllib.parse import urlsplit

import pytest

from store_support.cluster import running_pair

pytestmark = [pytest.mark.cluster, pytest.mark.full]

AUTHORIZATION = {"Authorization": "Basic " + base64.b64encode(b"any:token-admin-123").decode()}
# `terraform force-unlock` sends an empty body and the checksum of that body.
FORCE_UNLOCK = {**AUTHORIZATION, "Content-MD5": "1B2M2Y8AsgTpgAmY7PhCfg=="}
STATE = {"version": 4, "serial": 1, "lineage": "a", "resources": []}


def lock_document(lock_id):
    """Return the JSON body that Terraform sends to lock or unlock a state."""
    return {"ID": lock_id, "Operation": "OperationTypePlan", "Version": "1.11.4", "Path": ""}


@pytest.fixture(scope="module")
def send(tmp_path_factory):
    """Provide a function that sends a request below /terraform/ and returns (status, JSON)."""
    with running_pair(tmp_path_factory.mktemp("terraform")) as pair:
        context = ssl.create_default_context(cafile=pair.root / "server.crt")

        def send(method, path, body=None, headers=AUTHORIZATION):
            connection = HTTPSConnection(urlsplit(pair.url(0)).netloc, context=context)
            try:
                data = None if body is None else json.dumps(body)
                connection.request(method, f"/terraform/{path}", data, headers)
                response = connection.getresponse()
                return response.status, json.loads(response.read() or b"null")
            finally:
                connection.close()

        yield send


def test_one_client_gets_the_lock_and_only_that_client_writes(send):
    assert send("GET", "team/prod")[0] == 404
    with ThreadPoolExecutor(8) as pool:
        responses = list(pool.map(lambda n: send("LOCK", "team/prod", {"ID": f"id{n}"}), range(8)))
    assert sorted(status for status, _ in responses) == [200] + [423] * 7
    holder = next(body["ID"] for status, body in responses if status == 423)
    assert send("LOCK", "team/prod", {"ID": holder})[0] == 200, "a retry must succeed"
    assert send("POST", "team/prod?ID=other", {"serial": 1}) == (423, {"ID": holder})
    assert send("POST", "team/prod", {"serial": 1})[0] == 423
    assert send("POST", f"team/prod?ID={holder}", {"serial": 1})[0] == 200
    assert send("UNLOCK", "team/prod", {"ID": "other"})[0] == 409
    assert send("UNLOCK", "team/prod", {"ID": holder})[0] == 200
    assert send("POST", f"team/prod?ID={holder}", {"serial": 2})[0] == 409
    assert send("GET", "team/prod") == (200, {"serial": 1})
    assert send("DELETE", "team/prod")[0] == 200
    assert send("GET", "team/prod")[0] == 404
    assert send("GET", "team/prod", headers={})[0] == 401


@pytest.mark.parametrize(
    ("name", "lock", "unlock"),
    [
        ("same", ("POST", "same"), ("DELETE", "same")),
        ("put", ("PUT", "put"), ("UNLOCK", "put")),
        ("gitlab", ("POST", "gitlab/lock"), ("DELETE", "gitlab/lock")),
        ("suffix", ("LOCK", "suffix/lock"), ("UNLOCK", "suffix/lock")),
        ("posts", ("POST", "posts/lock"), ("POST", "posts/unlock")),
        ("unrelated", ("LOCK", "locks/other"), ("UNLOCK", "locks/other")),
        ("named/lock", ("LOCK", "named/lock"), ("DELETE", "named/lock")),
    ],
)
def test_lock_protects_the_state_with_any_method_and_address(send, name, lock, unlock):
    assert send("POST", name, STATE)[0] == 200
    assert send(*lock, lock_document(name))[0] == 200
    assert send(*lock, lock_document("second")) == (423, lock_document(name))
    assert send("GET", name) == (200, STATE)

    updated = {**STATE, "serial": 2}
    assert send("POST", f"{name}?ID={name}", updated)[0] == 200
    assert send(*unlock, lock_document(name))[0] == 200
    assert send("POST", f"{name}?ID={name}", STATE)[0] == 409

    assert send(*lock, lock_document("second"))[0] == 200
    for _ in range(2):  # The second force-unlock finds no lock, and must not delete the state.
        assert send(*unlock, headers=FORCE_UNLOCK)[0] == 200
    assert send("POST", f"{name}?ID=second", STATE)[0] == 409
    assert send("GET", name) == (200, updated)


def test_lock_addresses_of_one_state_exclude_each_other(send):
    assert send("POST", "shared/lock", lock_document("first"))[0] == 200
    assert send("LOCK", "shared", lock_document("second"))[0] == 423
    assert send("POST", "shared", STATE)[0] == 423
    assert send("DELETE", "shared/lock")[0] == 200
    assert send("POST", "shared", STATE)[0] == 200


@pytest.mark.parametrize("body", [{}, {"a": 1}, [STATE], "text", 4, {"version": "four"}, None])
def test_document_that_is_not_a_state_is_rejected(send, body):
    assert send("POST", "guarded", STATE)[0] == 200
    assert send("POST", "guarded", body)[0] == 400
    assert send("GET", "guarded") == (200, STATE)


@pytest.mark.parametrize("padding", [0, 100_000, 2_000_000])
@pytest.mark.parametrize(
    "value", [json.loads("[" * 200 + "]" * 200), 10**400], ids=["deep", "huge"]
)
def test_state_beyond_the_limits_of_a_secret_is_saved(send, value, padding):
    state = {**STATE, "outputs": value, "padding": [0] * (padding // 3)}
    assert send("POST", "unusual", state)[0] == 200
    is_intact = send("GET", "unusual") == (200, state)
    assert is_intact  # A comparison inside the assertion would print megabytes.


def test_unsuitable_methods_are_rejected_without_effect(send):
    assert send("POST", "methods", STATE)[0] == 200
    assert send("GET", "methods", lock_document("first"))[0] == 400
    assert send("DELETE", "methods", STATE)[0] == 400
    assert send("GET", "methods") == (200, STATE)
