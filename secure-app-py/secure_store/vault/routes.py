"""Where the translations stand."""

from __future__ import annotations

from secure_store.api.openapi import Route
from secure_store.api.request import Dialect, Handler
from secure_store.vault import secrets, system, terraform
from secure_store.vault.dialect import DIALECT


def _rows(
    methods: str,
    path: str,
    handler: Handler,
    action: str,
    *,
    dialect: Dialect = DIALECT,
    is_write: bool = False,
    is_public: bool = False,
) -> list[Route]:
    return [
        Route(
            method,
            path,
            handler,
            "",
            action=action,
            dialect=dialect,
            is_write=is_write,
            is_public=is_public,
            is_probe=is_public,
        )
        for method in methods.split()
    ]


def _kv(
    methods: str, path: str, handler: Handler, action: str, *, is_write: bool = True
) -> list[Route]:
    return _rows(methods, f"/v1/{{mount}}/{path}", handler, f"vault/{action}", is_write=is_write)


def _ask(path: str, handler: Handler, *, is_public: bool = False) -> list[Route]:
    action = f"vault/{handler.__name__}"
    return _rows("GET", f"/v1/{path}", handler, action, is_public=is_public)


def _state(methods: str, handler: Handler, *, is_write: bool = True) -> list[Route]:
    return _rows(
        methods,
        "/terraform/{name*}",
        handler,
        f"terraform/{handler.__name__}",
        dialect=terraform.DIALECT,
        is_write=is_write,
    )


ROUTES = (
    *_kv("GET", "data/{path*}", secrets.read, "read", is_write=False),
    *_kv("POST PUT", "data/{path*}", secrets.write, "write"),
    *_kv("PATCH", "data/{path*}", secrets.patch, "patch"),
    *_kv("DELETE", "data/{path*}", secrets.delete, "delete"),
    *_kv("GET", "subkeys/{path*}", secrets.subkeys, "subkeys", is_write=False),
    *_kv("POST PUT", "delete/{path*}", secrets.delete_versions, "delete"),
    *_kv("POST PUT", "undelete/{path*}", secrets.undelete_versions, "undelete"),
    *_kv("POST PUT", "destroy/{path*}", secrets.destroy_versions, "destroy"),
    *_kv("GET", "metadata", secrets.list_secrets, "list", is_write=False),
    *_kv("GET", "metadata/", secrets.list_secrets, "list", is_write=False),
    *_kv("GET", "metadata/{path*}", secrets.read_metadata, "metadata", is_write=False),
    *_kv("POST PUT", "metadata/{path*}", secrets.write_metadata, "write_metadata"),
    *_kv("PATCH", "metadata/{path*}", secrets.patch_metadata, "write_metadata"),
    *_kv("DELETE", "metadata/{path*}", secrets.delete_metadata, "destroy"),
    *_kv("GET", "config", secrets.read_config, "config", is_write=False),
    *_kv("POST PUT", "config", secrets.write_config, "config"),
    *_ask("sys/health", system.health, is_public=True),
    *_ask("sys/init", system.initialized, is_public=True),
    *_ask("sys/seal-status", system.seal_status, is_public=True),
    Route(
        "GET",
        "/v1/sys/leader",
        system.leader,
        "",
        action="vault/leader",
        dialect=DIALECT,
        is_public=True,
    ),
    *_ask("sys/mounts", system.mounts),
    *_ask("sys/mounts/{path*}", system.mount),
    *_ask("sys/internal/ui/mounts", system.visible_mounts),
    *_ask("sys/internal/ui/mounts/{path*}", system.mount),
    *_ask("auth/token/lookup-self", system.lookup_self),
    *_rows("POST PUT", "/v1/auth/token/renew-self", system.renew_self, "vault/renew_self"),
    *_rows("GET POST PUT PATCH DELETE", "/v1/{path*}", system.unknown, "vault/unknown"),
    *_state("GET", terraform.read, is_write=False),
    *_state("POST PUT", terraform.write),
    *_state("DELETE", terraform.delete),
    *_state("LOCK", terraform.lock),
    *_state("UNLOCK", terraform.unlock),
)
