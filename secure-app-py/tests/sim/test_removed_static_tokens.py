"""Tests that removing a static token ends its descendants, and that only an adoption keeps them."""

import hashlib
import json
from typing import NamedTuple
from unittest import mock

import pytest

from secure_store.core.access.lineage import Adoption, read_static_ids, static_name
from secure_store.core.access.token_changes import PutToken
from store_support.simulated_host import Host
from store_support.simulated_pair import ADMIN_TOKEN, Reply, SimulatedPair, simulated

pytestmark = pytest.mark.sim

READ_ONLY = ["read", "list"]
LEAD = "lead"  # The name and the first secret of a static token.
ADOPTION = {"accessor": "file:lead"}


class Descendants(NamedTuple):
    """A child of `lead`, a grandchild and the token of a login, and the body of that login."""

    tokens: list[str]
    login: dict[str, str]


def set_lead(pair: SimulatedPair, *nodes: Host, role: str | None, secret: str = LEAD) -> None:
    """Give the static token `lead` a role and a secret in some tokens files, or remove it."""
    digest = hashlib.sha256(secret.encode()).hexdigest()
    for node in nodes or pair.nodes:
        pair.write_tokens(node, {})
        entries = json.loads((node.files / "tokens.json").read_text())
        entries += [{"name": "lead", "roles": [role], "sha256": digest}] if role else []
        pair.write_file(node, "tokens.json", json.dumps(entries))
        if node.process is not None:
            node.send_sighup()


async def post(pair: SimulatedPair, path: str, body: object, token: str = ADMIN_TOKEN) -> Reply:
    return await pair.request(pair.a, "POST", path, body, token=token)


async def create_descendants(pair: SimulatedPair, creator: str = "lead") -> Descendants:
    """Add `lead` as an admin, and let it issue a secret ID for the AppRole of `creator`."""
    set_lead(pair, role="admin")
    admin = {"roles": ["admin"]}
    child = (await post(pair, "/tokens", admin, "lead")).json["token"]
    grandchild = (await post(pair, "/tokens", admin, child)).json["token"]
    await pair.request(pair.a, "PUT", "/approles/web", admin, token=creator)
    issued = (await post(pair, "/approles/web/secret-ids", {}, grandchild)).json
    login = {name: issued[name] for name in ("role_id", "secret_id")}
    return Descendants(
        [child, grandchild, (await post(pair, "/login", login)).json["token"]], login
    )


async def get_verbs(pair: SimulatedPair, node: Host, token: str) -> list[str] | None:
    reply = await pair.request(node, "GET", "/capabilities?key=k", token=token)
    assert reply.status in (200, 401, 429), reply
    return reply.json.get("verbs")


async def count_valid(pair: SimulatedPair, descendants: Descendants) -> list[int]:
    """Return how many of the tokens each node accepts, and the number of successful logins."""
    counts = [
        sum([await get_verbs(pair, node, token) is not None for token in descendants.tokens])
        for node in pair.nodes
    ]
    return [*counts, int((await post(pair, "/login", descendants.login)).status == 200)]


@pytest.mark.parametrize("creator", ["ops", "lead"])
@simulated()
async def test_only_the_same_token_revives_its_descendants(
    pair: SimulatedPair, creator: str
) -> None:
    descendants = await create_descendants(pair, creator)
    for role, secret, counts in (
        (None, "", [0, 0, 0]),
        ("admin", "new", [0, 0, 0]),
        ("admin", "lead", [3, 3, 1]),
    ):
        set_lead(pair, role=role, secret=secret)
        assert await count_valid(pair, descendants) == counts


@simulated()
async def test_each_node_follows_its_own_file(pair: SimulatedPair) -> None:
    descendants = await create_descendants(pair)
    watch = await pair.open(pair.b, "GET", "/watch?prefix=", token=descendants.tokens[1])
    set_lead(pair, pair.b, role=None)
    assert b"event: end" in await watch.read()
    assert await count_valid(pair, descendants) == [3, 0, 1]


@simulated()
async def test_rewritten_approle_accepts_only_new_secret_ids(pair: SimulatedPair) -> None:
    descendants = await create_descendants(pair)
    set_lead(pair, role=None)
    assert (await post(pair, "/approles/web/secret-ids", {})).status == 409
    await pair.request(pair.a, "PUT", "/approles/web", {"roles": ["user"]})
    assert await count_valid(pair, descendants) == [0, 0, 0]
    secret_id = (await post(pair, "/approles/web/secret-ids", {})).json["secret_id"]
    assert (await post(pair, "/login", {**descendants.login, "secret_id": secret_id})).status == 200


@simulated()
async def test_ended_token_is_reported_and_can_be_revoked(pair: SimulatedPair) -> None:
    descendants = await create_descendants(pair)
    set_lead(pair, pair.a, role=None)
    assert [row["ended"] for row in (await pair.get(pair.a, "/tokens")).json["tokens"]] == [
        True
    ] * 3
    body = {"token": descendants.tokens[0]}
    assert (await post(pair, "/v1/auth/token/lookup", body)).status == 403
    assert (await post(pair, "/v1/auth/token/revoke", body)).status == 204
    assert await count_valid(pair, descendants) == [0, 1, 0]


@pytest.mark.parametrize("is_removed_first", [False, True])
@simulated()
async def test_credentials_without_static_ids_are_bound_at_the_next_start(
    pair: SimulatedPair, is_removed_first: bool
) -> None:
    # Without a fingerprint in the IDs, a node stores what release 0.8.0 did.
    with mock.patch("secure_store.storage.static_access.compute_static_id", lambda name, _: name):
        descendants = await create_descendants(pair)
        await pair.stop(*pair.nodes)
    set_lead(pair, role=None if is_removed_first else "admin")
    await pair.start()
    tokens = pair.b.node.view.tokens.by_accessor
    await pair.until(lambda: any("\0" in token.ceilings[-1][-1] for token in tokens.values()))
    assert await count_valid(pair, descendants) == ([0, 0, 0] if is_removed_first else [3, 3, 1])
    await pair.stop(*pair.nodes)
    set_lead(pair, role="admin", secret="new")
    await pair.start()
    assert await count_valid(pair, descendants) == [0, 0, 0]


def test_id_that_an_adoption_of_the_last_release_has_left_is_ignored() -> None:
    assert read_static_ids((("admin", "file:ops\0f1"),), "file:ana") == ("file:ana",)


def test_token_without_ceilings_keeps_its_roles_when_it_is_bound() -> None:
    token = PutToken("a", b"", ("user",), "", 1, 0, -1, "file:ops")
    bound = Adoption(lambda each: static_name(each) + "\0f1").apply_to_token(token)
    assert (bound.parent, bound.ceilings) == ("file:ops", (("user", "file:ops\0f1"),))


@simulated()
async def test_adopted_credentials_survive_the_removal(pair: SimulatedPair) -> None:
    descendants = await create_descendants(pair)
    set_lead(pair, role="user")
    assert (await post(pair, "/tokens/adopt", ADOPTION)).json["tokens"] == 2
    set_lead(pair, role=None)
    assert await count_valid(pair, descendants) == [3, 3, 1]
    # The adoption must not restore the permissions that `lead` had lost.
    assert await get_verbs(pair, pair.a, descendants.tokens[0]) == READ_ONLY


@simulated()
async def test_adoption_revives_no_ended_credential(pair: SimulatedPair) -> None:
    descendants = await create_descendants(pair)
    set_lead(pair, role=None)
    assert (await post(pair, "/tokens/adopt", ADOPTION)).status == 409
    set_lead(pair, role="admin", secret="new")
    assert (await post(pair, "/tokens/adopt", ADOPTION)).json["tokens"] == 0
    assert await count_valid(pair, descendants) == [0, 0, 0]


@simulated()
async def test_descendants_of_a_suspended_token_cannot_be_adopted(pair: SimulatedPair) -> None:
    child = (await create_descendants(pair)).tokens[0]
    file = pair.a.files / "tokens.json"
    ops, lead = json.loads(file.read_text())
    for roles, status in (([], 409), (["admin"], 200)):
        file.write_text(json.dumps([ops, {**lead, "roles": roles}]))
        assert (await post(pair, "/tokens/adopt", ADOPTION)).status == status
    assert "write" in await get_verbs(pair, pair.a, child)


@simulated()
async def test_unusable_tokens_file_is_reported_and_ends_nothing(pair: SimulatedPair) -> None:
    async def warnings() -> list[str]:
        return (await pair.request(pair.a, "GET", "/readyz")).json.get("warnings", [])

    descendants, before = await create_descendants(pair), await warnings()
    pair.expected_errors.append("cannot reload the tokens")
    pair.write_file(pair.a, "tokens.json", "[")
    pair.a.send_sighup()
    assert len(await warnings()) == len(before) + 1
    assert await count_valid(pair, descendants) == [3, 3, 1]
    set_lead(pair, pair.a, role="admin")
    assert await warnings() == before
