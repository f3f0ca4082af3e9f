"""Tests of the checks of a JWT's signature and claims."""

import base64
import hmac
import json
import time
from dataclasses import replace

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from hypothesis import given
from hypothesis import strategies as st

from secure_store.api.credentials import jwt_verifier as verifier
from secure_store.api.credentials.jwt_verifier import JwtRejectedError, UnknownKeyError
from secure_store.node.logins import issuer_keys as keys
from secure_store.node.logins.jwt_entries import KeySet, RoleSettings
from store_support.jwt_issuer import AUDIENCE, SUBJECT, Signer, signer

JSON_VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=8),
    lambda items: st.lists(items, max_size=2) | st.dictionaries(st.just("a"), items),
    max_leaves=3,
)


def verify(text, *trusted, algorithms=(), issuer="", **settings):
    key_set = KeySet(trusted or keys.from_jwks([signer().jwk]))
    role = RoleSettings(audiences=(AUDIENCE,), subject=SUBJECT, **settings)
    return verifier.check_claims(verifier.check_signature(text, key_set, algorithms), issuer, role)


def encode(data):
    data = data if isinstance(data, bytes) else json.dumps(data).encode()
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


@pytest.mark.parametrize("algorithm", keys.ALGORITHMS)
def test_each_algorithm_works_beside_keys_of_other_types(algorithm):
    signers = [signer("first", each) for each in ("RS256", "ES384", "EdDSA", algorithm)]
    text = signers[-1].sign()
    assert verify(text, *keys.from_jwks(each.jwk for each in signers))["sub"] == SUBJECT
    assert verify(text, *(keys.from_pem(each.pem) for each in signers))["sub"] == SUBJECT


@pytest.mark.parametrize("algorithm", ["none", "None", "HS256", "es256", None, ["ES256"]])
def test_unsigned_and_symmetric_jwts_are_rejected(algorithm):
    message = f"{encode({'alg': algorithm})}.{signer().sign().split('.')[1]}"
    for signature in (b"", hmac.digest(signer().pem.encode(), message.encode(), "sha256")):
        with pytest.raises(JwtRejectedError, match="algorithm"):
            verify(f"{message}.{encode(signature)}")


def test_key_and_configuration_restrict_the_algorithm():
    key = signer("first", "RS256")
    text = replace(key, algorithm="PS256").sign()
    with pytest.raises(UnknownKeyError):
        verify(text, *keys.from_jwks([key.jwk]))
    with pytest.raises(JwtRejectedError, match="algorithm"):
        verify(text, keys.from_pem(key.pem), algorithms=("RS256",))


def test_only_a_trusted_key_can_sign_the_claims():
    header, _, signature = signer().sign(sub="other").split(".")
    for text in (
        f"{header}.{signer().sign().split('.')[1]}.{signature}",
        signer("other").sign({"kid": "first"}),
        signer("other").sign({"kid": None, "jwk": signer("other").jwk}),
    ):
        with pytest.raises(UnknownKeyError):
            verify(text)
    assert verify(signer().sign({"kid": None}))["sub"] == SUBJECT


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"exp": None}, '"exp" is missing'),
        ({"exp": 0}, "expired"),
        ({"exp": "99999999999"}, "malformed"),
        ({"exp": float("inf")}, "malformed"),
        ({"nbf": 2**40}, "not valid yet"),
        ({"iat": 2**40}, "not valid yet"),
        ({"aud": None}, '"aud" is missing'),
        ({"aud": [AUDIENCE[:-1], AUDIENCE + "/"]}, '"aud"'),
        ({"iss": None}, '"iss" is missing'),
        ({"iss": "issue"}, '"iss"'),
        ({"sub": None}, '"sub"'),
        ({"sub": SUBJECT + "2"}, '"sub"'),
        ({"sub": [SUBJECT]}, "malformed"),
        ({"ref": "fork"}, '"ref"'),
        ({"padding": "x" * verifier.MAX_JWT_CHARACTERS}, "characters"),
        ({"header": {"typ": "logout+jwt"}}, '"typ"'),
        ({"header": {"crit": ["new"], "new": 1}}, "malformed"),
    ],
)
def test_jwt_that_fails_one_check_is_rejected(change, reason):
    claims = {"iss": "issuer", "ref": "main"}
    bindings = {"issuer": "issuer", "bound_claims": {"ref": "main"}}
    assert verify(signer().sign(**claims), **bindings)["sub"] == SUBJECT
    with pytest.raises(JwtRejectedError, match=reason):
        verify(signer().sign(**claims | change), **bindings)


def test_claims_must_be_valid_utf8():
    payload = b'{"groups": ["\xed\xa0\x80"]}'
    with pytest.raises(JwtRejectedError, match="malformed"):
        verify(jwt.PyJWS().encode(payload, signer().key))


def test_leeway_tolerates_clock_skew():
    now_s = int(time.time())
    assert verify(signer().sign(nbf=now_s + 60))
    assert verify(signer().sign(exp=now_s - 61), leeway_ms=3_600_000)
    for age_s, leeway_ms in ((61, 0), (1, -1000)):
        with pytest.raises(JwtRejectedError, match="expired"):
            verify(signer().sign(exp=now_s - age_s), leeway_ms=leeway_ms)


@given(
    st.dictionaries(st.sampled_from(["alg", "kid", "typ", "crit", "b64"]), JSON_VALUES), st.text()
)
def test_malformed_jwt_causes_no_other_error(header, text):
    rest = signer().sign().partition(".")[2]
    for malformed in (f"{encode({'alg': 'ES256', **header})}.{rest}", text):
        with pytest.raises(JwtRejectedError):
            verify(malformed)


def test_weak_private_and_symmetric_keys_are_ignored():
    weak = [
        Signer("short", "RS256", rsa.generate_private_key(65537, 1024)),  # noqa: S505 - under test
        Signer("curve", "ES256K", ec.generate_private_key(ec.SECP256K1())),
    ]
    unusable = [
        *(each.jwk for each in weak),
        jwt.get_algorithm_by_name("ES256").to_jwk(signer().private_key, as_dict=True),
        {"kty": "oct", "k": encode(b"x" * 32)},
        {**signer().jwk, "use": "enc"},
        {**signer().jwk, "key_ops": ["encrypt"]},
        {**signer().jwk, "alg": "HS256"},
        {**signer().jwk, "x": signer("other").jwk["x"]},
        "text",
    ]
    assert [key.key_id for key in keys.from_jwks([*unusable, signer("other").jwk])] == ["other"]
    for each in weak:
        with pytest.raises(ValueError, match="2048"):
            keys.from_pem(each.pem)


@pytest.mark.parametrize("algorithm", ["RS256", "ES256", "EdDSA"])
def test_malformed_key_does_not_hide_the_others(algorithm):
    jwk = signer("first", algorithm).jwk
    malformed = [
        {**jwk, name: value} for name in jwk for value in (None, 1, "", "é", [1], {"a": 1})
    ]
    malformed += [{name: jwk[name] for name in jwk if name != missing} for missing in jwk]
    assert verify(signer("other").sign(), *keys.from_jwks([*malformed, signer("other").jwk]))


@pytest.mark.parametrize(
    ("change", "ending"),
    [
        ({"aud": ["https://kubernetes.default.svc"]}, '["https://kubernetes.default.svc"]'),
        ({"iss": "other"}, '"other"'),
        ({"sub": "a\nb"}, r'"a\nb"'),
        ({"project": 22}, "has 22"),
        ({"project": "x" * 5000}, "x..."),
    ],
)
def test_rejection_quotes_the_presented_value_only(change, ending):
    text = signer().sign(**{"iss": "expected", "project": "expected", **change})
    with pytest.raises(JwtRejectedError) as raised:
        verify(text, issuer="expected", bound_claims={"project": "expected"})
    assert str(raised.value).endswith(ending)
    assert not any(value in str(raised.value) for value in ("expected", AUDIENCE, SUBJECT))


def test_null_algorithm_of_a_key_counts_as_omitted():
    assert keys.from_jwks([{**signer().jwk, "alg": None}])
