"""Tests of key rotation and of an issuer's outages, against real nodes in virtual time."""

import asyncio
from unittest import mock

import pytest

from secure_store.node.logins import issuer_keys as keys
from store_support.jwt_issuer import signer
from store_support.simulated_issuer import SimulatedIssuer, configure, enable_mount, log_in
from store_support.simulated_pair import simulated

pytestmark = [pytest.mark.sim, pytest.mark.full]

MOUNT = "/v1/sys/auth/jwt"
LATENCY_S = 0.1  # Covers the simulated network, the disks and the test's polling.


async def timed(pair, request):
    """Return a request's status and its duration, rounded down to a tenth of a second."""
    started_s = pair.loop.time()
    status = (await request).status
    return status, int((pair.loop.time() - started_s) * 10) / 10


async def is_warning(pair, node):
    reply = await pair.request(node, "GET", "/readyz", token="")
    assert (reply.status, "auth/jwt" in str(reply.json)) == (200, False)
    return "JWT issuer" in str(reply.json.get("warnings"))


def key_changes(pair):
    entries = pair.audit_entries(pair.a)
    return [entry["detail"] for entry in entries if entry["action"] == "issuer_keys"]


async def define_manager(pair, *verbs):
    body = {"rules": [{"pattern": "*", "verbs": verbs}]}
    assert (await pair.request(pair.a, "PUT", "/policies/manager", body)).status == 200


async def start_slow_fetch(issuer, request):
    """Start a request whose fetch takes 3 s, and return its task. Later fetches are fast."""
    issuer.delay_s = 3
    task = asyncio.create_task(request)
    await issuer.until_fetched()
    issuer.delay_s = 0
    return task


@simulated()
async def test_removed_key_stops_working_after_a_minute(pair):
    issuer = await SimulatedIssuer.start(pair)
    issuer.key_ids = ["second"]
    await asyncio.sleep(59.8)
    token = (await log_in(pair)).json["token"]
    await asyncio.sleep(0.2 + LATENCY_S)
    assert issuer.intervals_s() == [60]  # Neither the replica nor the login has fetched keys.
    assert (await log_in(pair)).status == 401
    assert (await pair.request(pair.a, "GET", "/whoami", token=token)).status == 200
    assert key_changes(pair) == ["key_ids=['second']"]


@simulated()
async def test_logins_with_a_new_key_share_one_fetch(pair):
    issuer = await SimulatedIssuer.start(pair)
    issuer.key_ids, issuer.delay_s = ["first", "second"], 1
    logins = [timed(pair, log_in(pair, "second")) for _ in range(20)]
    assert set(await asyncio.gather(*logins)) == {(200, 1)}
    assert await timed(pair, log_in(pair)) == (200, 0)
    assert len(issuer.fetches_s) == 2


@simulated()
async def test_key_that_is_published_during_a_periodic_fetch_works(pair):
    issuer = await SimulatedIssuer.start(pair)
    issuer.delay_s = 1
    await issuer.until_fetched(60)
    issuer.key_ids = ["first", "second"]
    assert (await log_in(pair, "second")).status == 200


@pytest.mark.parametrize("status", [200, 503])
@simulated()
async def test_flood_of_unknown_keys_causes_one_fetch_in_five_seconds(pair, status):
    issuer = await SimulatedIssuer.start(pair)
    issuer.status, logins = status, []
    issuer.fetches_s.clear()
    for number in range(100):
        logins.append(asyncio.create_task(timed(pair, log_in(pair, f"unknown{number}"))))
        await asyncio.sleep(0.17)
    assert set(await asyncio.gather(*logins)) == {(401, 0)}
    assert issuer.intervals_s() == [5.1] * 3  # The 30th login is the first after 5 s.
    assert await timed(pair, log_in(pair)) == (200, 0)
    assert key_changes(pair) == []


@pytest.mark.parametrize(("delay_s", "drip_s"), [(6, 0), (0, 0.5)], ids=["hanging", "dripping"])
@simulated()
async def test_slow_issuer_delays_only_its_own_unknown_keys(pair, delay_s, drip_s):
    issuer, other = [await SimulatedIssuer.start(pair, mount) for mount in ("jwt", "other")]
    issuer.delay_s, issuer.drip_s, other.key_ids = delay_s, drip_s, ["second"]
    login = asyncio.create_task(timed(pair, log_in(pair, "second")))
    write = asyncio.create_task(timed(pair, configure(pair, jwks_url=issuer.url)))
    await issuer.until_fetched()
    assert await timed(pair, log_in(pair)) == (200, 0)
    assert await timed(pair, log_in(pair, "second", mount="other")) == (200, 0)
    assert await timed(pair, pair.set(pair.a, "k", 1)) == (200, 0)
    assert (await login, await write) == ((401, 5), (400, 5))
    assert pair.a.has_logged("did not respond within 5 s")
    assert await timed(pair, log_in(pair)) == (200, 0)


@simulated()
async def test_warning_lasts_from_the_first_failure_to_the_next_success(pair):
    issuer = await SimulatedIssuer.start(pair)
    assert not await is_warning(pair, pair.a)
    for status, key_ids in ((503, ["second"]), (200, []), (200, ["first"])):
        issuer.status, issuer.key_ids = status, key_ids
        await issuer.until_fetched(60)
        await asyncio.sleep(LATENCY_S)
        assert [await is_warning(pair, node) for node in pair.nodes] == [
            key_ids != ["first"],
            False,
        ]
        assert (await log_in(pair)).status == 200
    assert issuer.intervals_s() == [60, 10, 10]
    failure, recovery = [message for _, message in pair.a.log if "keys of auth/jwt" in message]
    assert ("status 503" in failure, "up to date" in recovery) == (True, True)


@pytest.mark.parametrize("remedy", ["fixed keys", "disable"])
@simulated()
async def test_administrator_can_stop_trusting_a_key_during_an_outage(pair, remedy):
    issuer = await SimulatedIssuer.start(pair)
    issuer.status = 503
    assert "cannot be fetched" in (await log_in(pair, "second")).json["detail"]
    assert await is_warning(pair, pair.a)
    if remedy == "disable":
        await pair.request(pair.a, "DELETE", MOUNT)
    else:
        await configure(pair, jwt_validation_pubkeys=signer("second").pem)
    assert (await log_in(pair)).status == (400 if remedy == "disable" else 401)
    await asyncio.sleep(2)
    assert not await is_warning(pair, pair.a)
    await asyncio.sleep(11)
    assert len(issuer.fetches_s) == 2


@pytest.mark.parametrize("event", ["restart", "failover"])
@simulated(has_witness=True)
async def test_last_known_keys_survive_while_the_issuer_is_down(pair, event):
    issuer = await SimulatedIssuer.start(pair)
    issuer.key_ids = ["second"]
    assert (await log_in(pair, "second")).status == 200
    issuer.server.close()
    pair.a.kill(loses_power=True)
    if event == "restart":
        pair.b.kill(loses_power=True)
    else:
        await pair.until_written(pair.b, "k", 1)
    primary = await pair.start()
    assert await timed(pair, log_in(pair, "second", node=primary)) == (200, 0)
    await pair.until(lambda: is_warning(pair, primary), 2 + LATENCY_S)
    assert (await log_in(pair, "first", node=primary)).status == 401


@simulated()
async def test_fetch_outlives_the_client_that_has_caused_it(pair):
    issuer = await SimulatedIssuer.start(pair)
    issuer.key_ids = ["second"]
    disconnected = await start_slow_fetch(issuer, log_in(pair, "second"))
    pair.loop.call_later(1, disconnected.cancel)
    accessor = (await log_in(pair, "second")).json["accessor"]
    tokens = (await pair.get(pair.a, "/tokens")).json["tokens"]
    assert [token["accessor"] for token in tokens] == [accessor]
    assert len(issuer.fetches_s) == 2


@simulated()
async def test_node_stops_cleanly_during_a_fetch(pair):
    issuer = await SimulatedIssuer.start(pair)
    issuer.delay_s = 6
    login = asyncio.create_task(log_in(pair, "second"))
    await issuer.until_fetched()
    await pair.stop(pair.a)
    assert (await login).status in (0, 503)


@pytest.mark.parametrize("change", ["same URL", "other URL", "fixed keys", "new mount"])
@simulated()
async def test_late_response_does_not_replace_newer_keys(pair, change):
    issuer = await SimulatedIssuer.start(pair)
    issuer.key_ids = ["leaked"]
    login = await start_slow_fetch(issuer, log_in(pair, "leaked"))
    issuer.key_ids = ["first"]
    if change == "new mount":  # Its configuration and its version number equal the old mount's.
        await pair.request(pair.a, "DELETE", MOUNT)
        await enable_mount(pair, jwks_url=issuer.url)
    else:
        configs = {
            "same URL": {"jwks_url": issuer.url},
            "other URL": {"jwks_url": issuer.url + "2"},
        }
        assert (await configure(pair, **configs.get(change, {}))).status == 204
    assert ((await login).status, (await log_in(pair)).status) == (401, 200)
    assert key_changes(pair) == []


@simulated()
async def test_late_failure_does_not_count_against_a_new_configuration(pair):
    issuer = await SimulatedIssuer.start(pair)
    issuer.status = 503
    login = await start_slow_fetch(issuer, log_in(pair, "second"))
    await configure(pair, jwt_validation_pubkeys=signer("second").pem)
    assert (await login).status == 200
    assert not pair.a.has_logged("cannot refresh")


@simulated()
async def test_new_description_during_a_fetch_survives_and_rejects_no_login(pair):
    issuer = await SimulatedIssuer.start(pair)
    issuer.key_ids = ["second"]
    login = await start_slow_fetch(issuer, log_in(pair, "second"))
    await pair.request(pair.a, "POST", f"{MOUNT}/tune", {"description": "CI"})
    assert (await login).status == 200
    assert (await pair.get(pair.a, MOUNT)).json["description"] == "CI"


@pytest.mark.parametrize(("path", "read_status"), [(MOUNT, 400), ("/v1/auth/jwt/role/ci", 404)])
@simulated()
async def test_deletion_during_a_fetch_rejects_the_waiting_login(pair, path, read_status):
    issuer = await SimulatedIssuer.start(pair)
    issuer.key_ids = ["second"]
    login = await start_slow_fetch(issuer, log_in(pair, "second"))
    assert await timed(pair, pair.request(pair.a, "DELETE", path)) == (204, 0)
    assert ((await login).status, (await pair.get(pair.a, path)).status) == (400, read_status)
    assert (await pair.get(pair.a, "/tokens")).json["tokens"] == []


@pytest.mark.parametrize(
    ("change", "status"), [("revoked", 403), ("demoted", 403), ("new mount", 409)]
)
@simulated()
async def test_configuration_is_authorized_again_after_its_fetch(pair, change, status):
    issuer = await SimulatedIssuer.start(pair)
    await define_manager(pair, "admin", "read", "list")
    token = (await pair.request(pair.a, "POST", "/tokens", {"roles": ["manager"]})).json["token"]
    write = await start_slow_fetch(issuer, configure(pair, token=token, jwks_url=issuer.url + "2"))
    if change == "revoked":
        await pair.request(pair.a, "DELETE", "/tokens/self", token=token)
    elif change == "new mount":
        await pair.request(pair.a, "DELETE", MOUNT)
        await enable_mount(pair, jwks_url=issuer.url)
    else:
        await define_manager(pair, "read", "list")
    assert (await write).status == status
    assert (await pair.get(pair.a, "/v1/auth/jwt/config")).json["data"]["jwks_url"] == issuer.url


@simulated()
async def test_permission_that_is_lost_during_the_fetch_does_not_reach_logins(pair):
    issuer = await SimulatedIssuer.start(pair)
    await define_manager(pair, "admin", "read", "list")
    token = (await pair.request(pair.a, "POST", "/tokens", {"roles": ["manager"]})).json["token"]
    write = await start_slow_fetch(issuer, configure(pair, token=token, jwks_url=issuer.url))
    await define_manager(pair, "admin", "list")
    assert (await write).status == 204
    token = (await log_in(pair)).json["token"]
    reply = await pair.request(pair.a, "GET", "/capabilities?key=k", token=token)
    assert reply.json["verbs"] == ["list"]


@simulated()
async def test_unexpected_error_in_a_refresh_causes_the_warning(pair):
    await SimulatedIssuer.start(pair)
    pair.expected_errors.append("injected")
    with mock.patch.object(keys, "from_jwks", side_effect=RuntimeError("injected")):
        assert (await log_in(pair, "second")).status == 401
    assert await is_warning(pair, pair.a)
