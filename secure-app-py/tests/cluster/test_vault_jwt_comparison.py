"""Sends the same settings and JWTs to a real Vault and to the store, and compares the responses.

Each case configures a new mount, writes a role and logs in. The tables group the cases by their
outcomes in Vault and in the store. Every difference that they or `normalize` allow is listed in
docs/coming-from-vault.md or in docs/vault-reference.md. The Kubernetes cases use a
real API server, because Vault needs its TokenReview.
"""

import itertools
import json
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import jwt
import pytest

from store_support.hashicorp import needs_vault, running_vault
from store_support.jwt_issuer import AUDIENCE, POD_ROLE, ROLE, SUBJECT, running_issuer, signer
from store_support.kubernetes import CLUSTER_KEY, needs_kubernetes, running_kubernetes
from store_support.shared_pair import running_store
from store_support.vault_responses import differences, normalize_fields
from testkit.cluster import until_blocking

pytestmark = [pytest.mark.cluster, pytest.mark.full, needs_vault]

# An outcome is the step that fails, or `ACCEPTED`.
ACCEPTED, BAD_CONFIG, BAD_ROLE, BAD_LOGIN = "accepted", "write config", "write role", "login"
ALGORITHMS = ("RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES384", "ES512", "EdDSA")
JWKS = {"jwt_validation_pubkeys": None, "jwks_url": "$url/jwks"}
DISCOVERY = {"jwt_validation_pubkeys": None, "oidc_discovery_url": "$url"}
NAMES, NAMESPACES = "bound_service_account_names", "bound_service_account_namespaces"
IGNORED_FIELDS = {
    "read role": ("policies", "ttl", "max_ttl"),
    "look up": ("explicit_max_ttl",),
    "renew": ("num_uses",),
}

_mount_numbers = itertools.count()


@dataclass(frozen=True)
class Case:
    """The changes to a login that both servers accept. None omits a field."""

    config: dict[str, Any] = field(default_factory=dict)  # `$url` stands for the issuer's URL.
    role: dict[str, Any] = field(default_factory=dict)
    update: dict[str, Any] = field(default_factory=dict)  # A second write to the role.
    login: dict[str, Any] = field(default_factory=dict)
    claims: dict[str, Any] = field(default_factory=dict)  # Times are relative to the present.
    header: dict[str, Any] = field(default_factory=dict)
    algorithm: str = "ES256"
    account: tuple[str, str] = ("shop", "web")
    edit: Callable[[str], str] = str  # Changes the signed JWT.


def binding(bound, claim, kind="string", name="ref"):
    return Case(
        role={"bound_claims": {name: bound}, "bound_claims_type": kind}, claims={"ref": claim}
    )


def claims_of(token):
    return jwt.decode(token, options={"verify_signature": False})


def signed_with(key, algorithm):
    return Case(edit=lambda token: jwt.encode(claims_of(token), key, algorithm))


COMMON_CASES = {
    (ACCEPTED, ACCEPTED): {
        "defaults": Case(),
        "lifetimes": Case(role={"token_ttl": "1h", "token_max_ttl": 7200}),
        "maximum only": Case(role={"token_max_ttl": "1h"}),
        "explicit maximum": Case(role={"token_explicit_max_ttl": "1h"}),
        "period": Case(role={"token_period": "1h"}),
        "uses": Case(role={"token_num_uses": "5"}),
        "service token": Case(role={"token_type": "service"}),
        "earlier names": Case(
            role={"token_policies": None, "policies": "user", "ttl": "1h", "max_ttl": "2h"}
        ),
        "role in capitals": Case(login={"role": "CI"}),
        "two audiences": Case(claims={"aud": ["other", AUDIENCE]}),
        "expired within the leeway": Case(claims={"exp": -1, "iat": -600, "nbf": -600}),
        "early within the leeway": Case(claims={"nbf": 30, "iat": 30}),
        "line break": Case(edit=lambda token: token + "\n"),
    },
    (BAD_LOGIN, BAD_LOGIN): {
        "expired": Case(claims={"exp": -90, "iat": -600, "nbf": -600}),
        "not valid yet": Case(claims={"nbf": 600}),
        "issued in the future": Case(claims={"iat": 600}),
        "expiry as text": Case(claims={"exp": "9999999999"}),
        "other audience": Case(claims={"aud": ["other"]}),
        "no audience": Case(claims={"aud": None}),
        "other key": signed_with(signer("other").key, "ES256"),
        "unsigned": signed_with(None, "none"),
        "symmetric": signed_with(jwt.Key.load("k" * 32, "HS256"), "HS256"),
        "truncated": Case(edit=lambda token: token[:-8]),
        "not a JWT": Case(login={"jwt": "text"}),
        "no JWT": Case(login={"jwt": None}),
        "no role": Case(login={"role": None}),
        "unknown role": Case(login={"role": "other"}),
    },
    (BAD_ROLE, BAD_ROLE): {
        "TTL above the maximum": Case(role={"token_ttl": "2h", "token_max_ttl": "1h"}),
        "malformed TTL": Case(role={"token_ttl": "soon"}),
        "negative uses": Case(role={"token_num_uses": -1}),
        "unknown token type": Case(role={"token_type": "other"}),
    },
    (ACCEPTED, BAD_CONFIG): {"misspelled setting": Case(config={"isuer": "other"})},
    (ACCEPTED, BAD_ROLE): {
        "misspelled binding": Case(role={"bound_claim": "other"}),
        "period above the maximum": Case(role={"token_period": "2h", "token_max_ttl": "1h"}),
        "both names": Case(role={"token_ttl": "2h", "ttl": "1h"}),
        "addresses": Case(role={"token_bound_cidrs": "127.0.0.0/8"}),
    },
    (ACCEPTED, BAD_LOGIN): {
        "no expiry": Case(claims={"exp": None, "iat": 0}),
        "other purpose": Case(header={"typ": "logout+jwt"}),
        "over 16 KiB": Case(claims={"padding": "x" * 16_384}),
    },
    (BAD_ROLE, "renew"): {
        "periodic batch token": Case(role={"token_type": "batch", "token_period": 60}),
    },
    ("look up", ACCEPTED): {
        "no default policy": Case(role={"token_no_default_policy": True}),
    },
}
JWT_CASES = {
    (ACCEPTED, ACCEPTED): {
        **{algorithm: Case(algorithm=algorithm) for algorithm in ALGORITHMS},
        "key set": Case(config=JWKS),
        "discovery": Case(config=DISCOVERY, algorithm="RS256"),
        "discovery with ES256": Case(config=DISCOVERY),
        "no key ID": Case(config=JWKS, header={"kid": None}),
        "second key": Case(config={"jwt_validation_pubkeys": [signer("other").pem, signer().pem]}),
        "issuer": Case(config={"bound_issuer": "$url"}),
        "listed algorithm": Case(config={"jwt_supported_algs": "RS256,ES256"}),
        "default role": Case(config={"default_role": "ci"}, login={"role": None}),
        "access token": Case(header={"typ": "at+jwt"}),
        "audiences as text": Case(role={"bound_audiences": f"other,{AUDIENCE}"}),
        "longer leeway": Case(role={"clock_skew_leeway": "10m"}, claims={"exp": -300}),
        "fractional expiry": Case(claims={"exp": 600.5}),
        "claim": binding("main", "main"),
        "one of the values": binding(["dev", "main"], "main"),
        "one of the claims": binding("main", ["dev", "main"]),
        "boolean": binding(True, True),
        "number": binding(22, 22),
        "glob": binding("refs/*/v*", "refs/tags/a/v1", "glob"),
        "glob with brackets": binding("*[bot]", "renovate[bot]", "glob"),
        "pointer": binding("main", {"a/b": ["main"]}, name="/ref/a~1b/0"),
        "user pointer": Case(role={"user_claim": "/sub", "user_claim_json_pointer": True}),
        "mappings": Case(role={"claim_mappings": {"sub": "a", "/aud": "b", "missing": "c"}}),
        "partial update": Case(update={"role_type": "jwt", "token_ttl": "1h"}),
        "padded signature": Case(edit=lambda token: token + "=="),
        "leading space": Case(edit=lambda token: " " + token),
    },
    (BAD_LOGIN, BAD_LOGIN): {
        "other issuer": Case(config={"bound_issuer": "other"}),
        "no issuer": Case(config={"bound_issuer": "$url"}, claims={"iss": None}),
        "issuer with a slash": Case(config={"bound_issuer": "$url/"}),
        "unlisted algorithm": Case(config={"jwt_supported_algs": "RS256"}),
        "unknown key ID": Case(config=JWKS, header={"kid": "other"}),
        "critical header": Case(header={"crit": ["x"], "x": 1}),
        "numeric issuer": Case(claims={"iss": 1}),
        "numeric ID": Case(claims={"jti": 1}),
        "numeric audience": Case(claims={"aud": [1, AUDIENCE]}),
        "audience with a slash": Case(claims={"aud": AUDIENCE + "/"}),
        "bound audience with a slash": Case(role={"bound_audiences": AUDIENCE + "/"}),
        "other subject": Case(claims={"sub": SUBJECT.upper()}),
        "no subject": Case(claims={"sub": None}),
        "star in the subject": Case(role={"bound_subject": "repo:*"}),
        "no leeway": Case(role={"clock_skew_leeway": -1}, claims={"exp": -5}),
        "no user": Case(role={"user_claim": "actor"}),
        "numeric user": Case(role={"user_claim": "actor"}, claims={"actor": 7}),
        "other claim": binding("main", "main2"),
        "no claim": binding("main", None),
        "no values": binding([], "main"),
        "text for a boolean": binding(True, "true"),
        "number for text": binding("22", 22),
        "number for a boolean": binding(True, 1),
        "star without glob": binding("ma*", "main"),
        "glob matches a part": binding("ma*", "a-main", "glob"),
        "question mark": binding("mai?", "main", "glob"),
    },
    (BAD_CONFIG, BAD_CONFIG): {
        "no keys": Case(config={"jwt_validation_pubkeys": None}),
        "two sources": Case(config={"jwks_url": "$url/jwks"}),
        "malformed key": Case(config={"jwt_validation_pubkeys": "text"}),
        "malformed CA": Case(config={**JWKS, "jwks_ca_pem": "text"}),
        "no discovery document": Case(config={**DISCOVERY, "oidc_discovery_url": "$url/other"}),
        "symmetric algorithm": Case(config={"jwt_supported_algs": "HS256"}),
    },
    (BAD_ROLE, BAD_ROLE): {
        "no user claim": Case(role={"user_claim": None}),
        "no binding": Case(role={"bound_subject": None, "bound_audiences": None}),
        "unknown kind of match": binding("main", "main", "regex"),
        "reserved mapping": Case(role={"claim_mappings": {"sub": "role"}}),
        "repeated mapping": Case(role={"claim_mappings": {"sub": "a", "aud": "a"}}),
    },
    (ACCEPTED, BAD_ROLE): {
        "audience alone": Case(role={"bound_subject": None}),
        "subject alone": Case(role={"bound_audiences": None}, claims={"aud": None}),
        "groups": Case(role={"groups_claim": "groups"}, claims={"groups": ["a"]}),
        "other leeways": Case(role={"expiration_leeway": 60, "not_before_leeway": 60}),
    },
    (BAD_LOGIN, BAD_ROLE): {
        "unbound audience": Case(role={"bound_audiences": None}),
        "browser": Case(role={"role_type": "oidc", "allowed_redirect_uris": "http://127.0.0.1"}),
    },
    (BAD_LOGIN, ACCEPTED): {
        "only an expiry": Case(claims={"iat": None}),
        "number in a list": binding([22], [22]),
        "mapped number": Case(role={"claim_mappings": {"n": "n"}}, claims={"n": 7}),
        "mapped list": Case(role={"claim_mappings": {"n": "n"}}, claims={"n": ["a"]}),
        "update of a glob": Case(
            role={"bound_claims": {"sub": "repo:*"}, "bound_claims_type": "glob"},
            update={"role_type": "jwt", "token_ttl": "1h"},
        ),
        "mapped boolean": Case(role={"claim_mappings": {"n": "n"}}, claims={"n": True}),
    },
    (ACCEPTED, BAD_LOGIN): {
        "whole float": binding(22, 22.0),
        "other than the discovered issuer": Case(config=DISCOVERY, claims={"iss": "other"}),
    },
    (BAD_ROLE, ACCEPTED): {
        "no role type": Case(role={"role_type": None}),
        "number as a glob": binding(22, 22, "glob"),
    },
}
KUBERNETES_CASES = {
    (ACCEPTED, ACCEPTED): {
        "fixed keys": Case(config={"pem_keys": CLUSTER_KEY.pem}),
        "issuer": Case(config={"issuer": "$url", "disable_iss_validation": False}),
        "check without an issuer": Case(config={"disable_iss_validation": False}),
        "unchecked issuer": Case(config={"issuer": "other", "disable_iss_validation": True}),
        "any name": Case(role={NAMES: "*"}, account=("shop", "db")),
        "any namespace": Case(role={NAMESPACES: "*"}, account=("blog", "web")),
        "globs": Case(role={NAMES: "db,w*", NAMESPACES: "*op"}),
        "inner glob": Case(role={NAMES: "w*b"}),
        "alias": Case(role={"alias_name_source": "serviceaccount_name"}),
        "partial update": Case(update={"token_ttl": "1h"}),
    },
    (BAD_LOGIN, BAD_LOGIN): {
        "other name": Case(account=("shop", "db")),
        "other namespace": Case(account=("blog", "web")),
        "other issuer": Case(config={"issuer": "other", "disable_iss_validation": False}),
        "other fixed key": Case(config={"pem_keys": signer("other").pem}),
        "no service account": Case(claims={"kubernetes.io": None}),
    },
    (BAD_CONFIG, BAD_CONFIG): {
        "no host": Case(config={"kubernetes_host": None}),
        "malformed key": Case(config={"pem_keys": "text"}),
    },
    (BAD_ROLE, BAD_ROLE): {
        "no names": Case(role={NAMES: None}),
        "no namespaces": Case(role={NAMESPACES: None}),
        "unknown alias": Case(role={"alias_name_source": "other"}),
    },
    (ACCEPTED, BAD_ROLE): {
        "unbound audience": Case(role={"audience": None}, claims={"aud": ["$url"]}),
        "any account": Case(role={NAMES: "*", NAMESPACES: "*"}),
        "selector": Case(
            role={"bound_service_account_namespace_selector": '{"matchLabels": {"a": "b"}}'}
        ),
    },
    (ACCEPTED, BAD_LOGIN): {
        "issuer alone": Case(config={"issuer": "other"}),
    },
    (BAD_LOGIN, ACCEPTED): {
        "foreign issuer": Case(claims={"iss": "other"}),
    },
    (BAD_CONFIG, ACCEPTED): {
        "fixed keys without a host": Case(
            config={"kubernetes_host": None, "pem_keys": CLUSTER_KEY.pem}
        ),
    },
    (BAD_LOGIN, BAD_CONFIG): {
        "no CA": Case(config={"kubernetes_ca_cert": None}),
    },
    (BAD_ROLE, ACCEPTED): {
        "star among names": Case(role={NAMES: "db,*"}),
    },
    (ACCEPTED, BAD_CONFIG): {
        "client as the reviewer": Case(
            config={"token_reviewer_jwt": None},
            role={NAMES: "reviewer", NAMESPACES: "vault"},
            account=("vault", "reviewer"),
            claims={"aud": [AUDIENCE, "$url"]},
        ),
    },
}


def for_each_case(*tables):
    cases = [
        pytest.param(case, outcomes, id=name)
        for table in tables
        for outcomes, group in table.items()
        for name, case in group.items()
    ]
    return pytest.mark.parametrize(("case", "outcomes"), cases)


def expand(fields, url=""):
    """Replace `$url` in the fields, and remove the omitted fields."""
    fields = json.loads(json.dumps(fields).replace("$url", url))
    return {name: value for name, value in fields.items() if value is not None}


def sign(key, case, claims, url, **header):
    claims = claims | case.claims | expand(case.claims, url)
    for name in ("exp", "nbf", "iat"):
        if isinstance(case.claims.get(name), int | float):
            claims[name] += int(time.time())
    return key.sign(header | case.header, **claims)


def run_steps(server, mount, method, config, token, case):
    """Yield the name and the response of each step."""
    path, role = f"/v1/auth/{mount}", ROLE if method == "jwt" else POD_ROLE
    yield "enable", server.send("POST", f"/v1/sys/auth/{mount}", {"type": method})
    yield BAD_CONFIG, server.send("POST", f"{path}/config", config)
    yield "read config", server.send("GET", f"{path}/config")
    for body in filter(None, (role | case.role, case.update)):
        yield BAD_ROLE, server.send("POST", f"{path}/role/ci", expand(body))
    yield "read role", server.send("GET", f"{path}/role/ci")
    yield "list roles", server.send("LIST", f"{path}/role")
    body = expand({"role": "ci", "jwt": case.edit(token)} | case.login)
    yield BAD_LOGIN, (login := server.send("POST", f"{path}/login", body, ""))
    client_token = login.json["auth"]["client_token"]
    yield "look up", server.send("GET", "/v1/auth/token/lookup-self", None, client_token)
    yield "renew", server.send("POST", "/v1/auth/token/renew-self", {}, client_token)
    yield "delete role", server.send("DELETE", f"{path}/role/ci")
    yield "disable", server.send("DELETE", f"/v1/sys/auth/{mount}")


def normalize(step, status, body):
    """Remove the documented differences from a response."""
    if status >= 400:
        return status
    fields = normalize_fields(body and (body["auth"] or body["data"])) or {}
    ignored = {"id", "client_token", "accessor"}  # These are random.
    ignored.update(IGNORED_FIELDS.get(step, ()))
    if metadata := fields.get("metadata") or fields.get("meta"):
        assert not metadata.pop("service_account_secret_name", "")
        metadata["role"] = metadata["role"].lower()
    return {name: value for name, value in fields.items() if name not in ignored}


def compare(servers, method, config, token, case):
    """Return the outcome in each server. If those are equal, all responses must be equal too."""
    mount, outcomes, transcripts = f"case-{next(_mount_numbers)}", [], []
    for server in servers:
        outcome, responses = ACCEPTED, {}
        for step, (status, body) in run_steps(server, mount, method, config, token, case):
            assert status < 500, (server, step, body)
            responses[step] = normalize(step, status, body)
            if status >= 400:
                print(type(server).__name__, step, status, body)
                outcome = step
                break
        outcomes.append(outcome)
        transcripts.append(responses)
    if outcomes[0] == outcomes[1]:
        assert not list(differences("", *transcripts))
    return tuple(outcomes)


@pytest.fixture(scope="module")
def servers(tmp_path_factory):
    with (
        running_vault(tmp_path_factory.mktemp("real-vault")) as vault,
        running_store(tmp_path_factory.mktemp("compared")) as store,
    ):
        yield vault, store


@pytest.fixture(scope="module")
def kubernetes(tmp_path_factory):
    with running_kubernetes(tmp_path_factory.mktemp("kubernetes")) as cluster:
        cluster.grant("system:auth-delegator", "system:serviceaccounts:vault")
        cluster.create_accounts("vault", "reviewer")
        cluster.create_accounts("shop", "web", "db", "deleted")
        cluster.create_accounts("blog", "web")
        yield cluster


@pytest.fixture(scope="module")
def kubernetes_config(kubernetes):
    return {
        "kubernetes_host": kubernetes.url,
        "kubernetes_ca_cert": kubernetes.certificates.read_text(),
        "token_reviewer_jwt": kubernetes.token("vault", "reviewer", audience=kubernetes.url),
        "disable_local_ca_jwt": True,
    }


@for_each_case(COMMON_CASES, JWT_CASES)
def test_jwt_method(servers, case, outcomes):
    key = signer("first", case.algorithm)
    with running_issuer() as issuer:
        issuer.signers = [key]
        config = expand({"jwt_validation_pubkeys": [key.pem]} | case.config, issuer.url)
        token = sign(key, case, {"iss": issuer.url, "iat": int(time.time()) - 600}, issuer.url)
        assert compare(servers, "jwt", config, token, case) == outcomes


def test_default_policy_is_read_back(servers):
    """Terraform would otherwise report a change in every plan."""
    path = "/v1/auth/read-back/role/ci"
    for server in servers:
        server.send("POST", "/v1/sys/auth/read-back", {"type": "jwt"})
        for policies in (["default", "user"], ["user"]):
            server.send("POST", path, ROLE | {"token_policies": policies})
            server.send("POST", path, {"role_type": "jwt", "allowed_redirect_uris": []})
            assert server.send("GET", path).json["data"]["token_policies"] == policies


@needs_kubernetes
@for_each_case(COMMON_CASES, KUBERNETES_CASES)
def test_kubernetes_method(servers, kubernetes, kubernetes_config, case, outcomes):
    config = expand(kubernetes_config | case.config, kubernetes.url)
    token = kubernetes.token(*case.account)
    if case.claims or case.header:  # The API server issues no such JWT, so use its key.
        header = jwt.get_unverified_header(token)
        token = sign(CLUSTER_KEY, case, claims_of(token), kubernetes.url, **header)
    assert compare(servers, "kubernetes", config, token, case) == outcomes


@needs_kubernetes
def test_only_vault_rejects_a_deleted_service_account(servers, kubernetes, kubernetes_config):
    token, case = kubernetes.token("shop", "deleted"), Case(role={NAMES: "deleted"})

    def outcomes():
        return compare(servers, "kubernetes", kubernetes_config, token, case)

    assert outcomes() == (ACCEPTED, ACCEPTED)
    kubernetes.send("DELETE", "/api/v1/namespaces/shop/serviceaccounts/deleted")
    # The API server caches a successful review for 10 s.
    until_blocking(lambda: outcomes() == (BAD_LOGIN, ACCEPTED), timeout_s=60, poll_s=1)


@needs_kubernetes
def test_discovery_works_once_kubernetes_allows_anonymous_access(servers, kubernetes):
    config = {
        "oidc_discovery_url": kubernetes.url,
        "oidc_discovery_ca_pem": kubernetes.certificates.read_text(),
    }
    case = Case(role={"bound_subject": "system:serviceaccount:shop:web"})

    def outcomes(name="web"):
        return compare(servers, "jwt", config, kubernetes.token("shop", name), case)

    assert outcomes() == (BAD_CONFIG, BAD_CONFIG)
    kubernetes.grant("system:service-account-issuer-discovery", "system:unauthenticated")
    until_blocking(lambda: outcomes() == (ACCEPTED, ACCEPTED), timeout_s=60, poll_s=1)
    assert outcomes("db") == (BAD_LOGIN, BAD_LOGIN)
