"""The fields of `auth/<mount>/config`, for Vault's JWT method and its Kubernetes method.

A write replaces the whole configuration, and fails unless the keys can be loaded.
secure-app-py/docs/vault-reference.md describes each field.
"""

import re

import msgspec

from secure_store.api.pipeline.request import RequestContext
from secure_store.node.logins.issuer_keys import ALGORITHMS, MAX_TRIED_KEYS
from secure_store.node.logins.jwt_entries import IssuerConfig, MountType
from secure_store.vault.dialect import NameList
from secure_store.vault.fields import read_settings, split_names
from secure_store.vendor.nodekit.formats import encoding
from secure_store.vendor.nodekit.http.errors import ApiError

KUBERNETES_JWKS_PATH = "/openid/v1/jwks"


class _JwtConfig(msgspec.Struct, frozen=True):
    jwt_validation_pubkeys: NameList = None
    jwks_url: str = ""
    jwks_ca_pem: str = ""
    oidc_discovery_url: str = ""
    oidc_discovery_ca_pem: str = ""
    bound_issuer: str = ""
    jwt_supported_algs: NameList = None
    default_role: str = ""
    namespace_in_state: bool = True  # No effect: it concerns browser login.


class _KubernetesConfig(msgspec.Struct, frozen=True):
    kubernetes_host: str = ""
    kubernetes_ca_cert: str = ""
    token_reviewer_jwt: str = ""
    token_reviewer_jwt_set: bool = False  # A read returns this field instead of the JWT.
    pem_keys: NameList = None
    issuer: str = ""
    disable_iss_validation: bool | None = None
    disable_local_ca_jwt: bool = False  # No effect: a node never uses its own pod's credentials.


def parse(request: RequestContext, mount_type: MountType) -> IssuerConfig:
    """Return the configuration in a request, or raise ApiError 400."""
    if mount_type == "jwt":
        return _parse_jwt(read_settings(request, _JwtConfig))
    return _parse_kubernetes(read_settings(request, _KubernetesConfig))


def _parse_jwt(body: _JwtConfig) -> IssuerConfig:
    pem_keys = _split_pem(body.jwt_validation_pubkeys)
    if sum(map(bool, (pem_keys, body.jwks_url, body.oidc_discovery_url))) != 1:
        raise ApiError(
            400,
            "a write replaces all settings, and needs a value for exactly one of "
            "jwt_validation_pubkeys, jwks_url and oidc_discovery_url",
        )
    # Ignoring the other source's CA would trust all of the system's authorities instead.
    if (body.jwks_url and body.oidc_discovery_ca_pem) or (
        body.oidc_discovery_url and body.jwks_ca_pem
    ):
        raise ApiError(
            400, "use jwks_ca_pem with jwks_url, and oidc_discovery_ca_pem with oidc_discovery_url"
        )
    algorithms = split_names(body.jwt_supported_algs)
    if not set(algorithms) <= set(ALGORITHMS):
        raise ApiError(400, f"jwt_supported_algs may contain only {', '.join(ALGORITHMS)}")
    return IssuerConfig(
        pem_keys=pem_keys,
        jwks_url=body.jwks_url,
        discovery_url=body.oidc_discovery_url,
        ca_pem=body.jwks_ca_pem or body.oidc_discovery_ca_pem,
        bound_issuer=body.bound_issuer,
        algorithms=tuple(algorithms),
        default_role=body.default_role.lower(),
        fields={
            **msgspec.structs.asdict(body),
            "jwt_validation_pubkeys": split_names(body.jwt_validation_pubkeys),
            "jwt_supported_algs": algorithms,
            # Typed clients expect the defaults of the settings that are not supported.
            "jwks_pairs": [],
            "oidc_client_id": "",
            "oidc_response_mode": "",
            "oidc_response_types": [],
            "provider_config": {},
            "unsupported_critical_cert_extensions": [],
        },
    )


def _parse_kubernetes(body: _KubernetesConfig) -> IssuerConfig:
    pem_keys, host = _split_pem(body.pem_keys), body.kubernetes_host.strip().rstrip("/")
    if not (pem_keys or host):
        raise ApiError(400, "set kubernetes_host or pem_keys")
    if body.token_reviewer_jwt_set and not body.token_reviewer_jwt:
        raise ApiError(400, "send token_reviewer_jwt again: a write replaces all settings")
    # Terraform sends `false` without an issuer by default. As in Vault, that binds no issuer.
    bound_issuer = "" if body.disable_iss_validation else body.issuer
    fields = msgspec.structs.asdict(body)
    bearer_token = encoding.strip(fields.pop("token_reviewer_jwt"))
    return IssuerConfig(
        pem_keys=pem_keys,
        jwks_url=(host if "://" in host else f"https://{host}") + KUBERNETES_JWKS_PATH,
        ca_pem=body.kubernetes_ca_cert,
        bearer_token=bearer_token,
        bound_issuer=bound_issuer,
        fields={
            **fields,
            "pem_keys": split_names(body.pem_keys),
            "disable_iss_validation": body.disable_iss_validation is not False and not bound_issuer,
            "token_reviewer_jwt_set": bool(bearer_token),
            "use_annotations_as_alias_metadata": False,
        },
    )


def _split_pem(texts: NameList) -> tuple[str, ...]:
    """Return each PEM block separately. During a rotation, one file often holds several keys."""
    text = "\n".join(split_names(texts))
    blocks = re.split("(?=-----BEGIN )", text)[1:]
    if text and not 0 < len(blocks) <= MAX_TRIED_KEYS:
        raise ApiError(
            400, f"expected 1 to {MAX_TRIED_KEYS} public keys in PEM format, and not a file name"
        )
    return tuple(blocks)
