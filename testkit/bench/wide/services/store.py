"""The secure store's rows for secrets and maintenance, including those of Vault's API."""

import json
from itertools import batched
from typing import Any, Final

from testkit.bench.wide.case import Case, for_each, take
from testkit.bench.wide.services import common, store_access
from testkit.bench.wide.table import (
    BATCH,
    LINEAR,
    UNREAD_VALUE,
    VALUE,
    Row,
    Service,
    constant,
    linear,
)
from testkit.cluster import until
from testkit.cluster.client_calls import resolve

FOLDERS: Final = 10
SECRETS_PER_TOKEN: Final = 10
SECRETS_PER_ROLE: Final = 50
SECRETS_PER_WATCH: Final = 200
VERSIONS: Final = 5
NODE_FLAGS: Final = ("--id", "nodeA", "--data_dir", "data0")


def kv(x: Case) -> Any:
    return x.client.secrets.kv.v2


def store(x: Case) -> Any:
    """Store the case's value in an object, which is the only form that Vault's API reads."""
    return x.admin.set(x.name, {"password": x.value})


async def store_all(x: Case, keys: list[str]) -> None:
    for batch in batched(keys, 500, strict=False):
        await x.admin.txn({"op": "set", "key": key, "value": x.value} for key in batch)


def store_folder(x: Case) -> Any:
    return store_all(x, x.children)


def store_subfolders(x: Case) -> Any:
    """Store `count` secrets in each of several subfolders."""
    return store_all(x, [f"{x.name}/{n}/{name}" for n in range(FOLDERS) for name in x.names])


async def store_versions(x: Case) -> None:
    for _ in range(VERSIONS):
        await store(x)


async def store_and_delete(x: Case) -> Any:
    written = await store(x)
    await x.admin.delete(x.name)
    return written


def list_writes(x: Case) -> list[dict[str, str]]:
    return [{"op": "set", "key": key, "value": x.value} for key in x.children]


async def watch(x: Case) -> None:
    """Start a watch, write `count` secrets, and receive their changes."""
    changes = x.client.watch(f"{x.name}/")
    await resolve(x.client.txn(list_writes(x)))
    await take(changes, x.count)


def encode_state(x: Case) -> bytes:
    """Return a Terraform state with the case's value."""
    return json.dumps({"version": 4, "outputs": {"value": x.value}}).encode()


async def lock_state(x: Case) -> None:
    lock = json.dumps({"ID": x.new_name}).encode()
    await x.http("LOCK /terraform/{name}", lock, name=x.name)
    await x.http("UNLOCK /terraform/{name}", lock, name=x.name)


def write_state(x: Case) -> Any:
    return x.http("POST /terraform/{name}", encode_state(x), name=x.name)


async def add_entries(x: Case) -> None:
    """Add secrets, tokens, policies, AppRoles and open watches."""
    await store_all(x, x.names)
    roles = x.names[::SECRETS_PER_ROLE]
    await for_each(roles, lambda role: x.admin.put_policy(role, store_access.list_rules([role])))
    await for_each(roles, lambda role: x.admin.put_approle(role, role))
    await for_each(x.names[::SECRETS_PER_TOKEN], lambda _: x.admin.create_token("user", ttl=3600))
    folders = x.names[::SECRETS_PER_WATCH]
    for folder in folders:
        x.start(take(x.admin.watch(f"{folder}/")))

    async def are_watching() -> bool:
        metrics = await x.http("GET /metrics", format="prometheus")
        return b"secure_store_watchers %d.0" % len(folders) in metrics

    await until(are_watching)


async def add_bulk(x: Case) -> None:
    for key in x.names:
        await x.admin.set(key, x.value)


SECRET_ROWS: Final = (
    Row(
        "get",
        size=VALUE,
        setup=store,
        client=lambda x: x.client.get(x.name),
        http=lambda x: x.http("GET /get", key=x.name),
        command=lambda x: x.run("get", x.name),
        vault=lambda x: kv(x).read_secret_version(x.name, raise_on_deleted_version=True),
    ),
    Row("get-json", size=VALUE, setup=store, client=lambda x: x.client.get_json(x.name)),
    Row(
        "get-bytes",
        size=VALUE,
        setup=lambda x: x.admin.set_bytes(x.name, x.value.encode()),
        client=lambda x: x.client.get_bytes(x.name),
    ),
    Row(
        "get-prefix",
        size=VALUE,
        count=linear(20),
        setup=store_folder,
        finds=True,
        client=lambda x: x.client.get_prefix(f"{x.name}/"),
        command=lambda x: x.run("export", "--prefix", x.name),
    ),
    Row(
        "run",
        count=linear(20),
        setup=store_folder,
        command=lambda x: x.run("run", "--prefix", x.name, "true"),
    ),
    Row(
        "set",
        size=VALUE,
        client=lambda x: x.client.set(x.name, x.value),
        http=lambda x: x.http("POST /set", key=x.name, value=x.value),
        command=lambda x: x.run("set", x.name, stdin=x.value),
        vault=lambda x: kv(x).create_or_update_secret(x.name, {"password": x.value}),
    ),
    Row(
        "set-records",
        count=linear(300),
        client=lambda x: x.client.set(x.name, x.records),
        http=lambda x: x.http("POST /set", key=x.name, value=x.records),
        vault=lambda x: kv(x).create_or_update_secret(x.name, {"records": x.records}),
    ),
    Row(
        "set-bytes",
        size=VALUE,
        client=lambda x: x.client.set_bytes(x.name, x.value.encode()),
    ),
    Row(
        "patch",
        size=VALUE,
        setup=store,
        vault=lambda x: x.client.adapter.request(
            "PATCH",
            f"/v1/secret/data/{x.name}",
            headers={"Content-Type": "application/merge-patch+json"},
            data=json.dumps({"data": {"user": x.new_name}}),
        ),
    ),
    Row(
        "subkeys",
        size=VALUE,
        setup=store,
        vault=lambda x: x.client.read(f"secret/subkeys/{x.name}"),
    ),
    Row(
        "txn",
        size=VALUE,
        count=linear(50),
        client=lambda x: x.client.txn(list_writes(x)),
        http=lambda x: x.http("POST /txn", ops=list_writes(x)),
        command=lambda x: x.run(
            "import", "-", "--prefix", x.name, stdin="".join(f"K{n}={x.value}\n" for n in x.names)
        ),
    ),
    Row(
        "delete",
        size=UNREAD_VALUE,
        prepare=store,
        client=lambda x: x.client.delete(x.name),
        http=lambda x: x.http("POST /delete", key=x.name),
        command=lambda x: x.run("delete", x.name),
        vault=lambda x: kv(x).delete_latest_version_of_secret(x.name),
    ),
    Row(
        "undelete",
        size=UNREAD_VALUE,
        prepare=store_and_delete,
        client=lambda x: x.client.undelete(x.name),
        http=lambda x: x.http("POST /undelete", key=x.name),
        command=lambda x: x.run("undelete", x.name),
        vault=lambda x: kv(x).undelete_secret_versions(x.name, [x.prepared.version]),
    ),
    Row(
        "destroy",
        size=VALUE,  # The database overwrites each page of the value.
        prepare=store,
        client=lambda x: x.client.destroy(x.name),
        http=lambda x: x.http("POST /destroy", key=x.name),
        command=lambda x: x.run("destroy", x.name),
        vault=lambda x: kv(x).delete_metadata_and_all_versions(x.name),
    ),
    Row(
        "history",
        size=UNREAD_VALUE,
        setup=store_versions,
        client=lambda x: x.client.history(x.name),
        http=lambda x: x.http("GET /history", key=x.name),
        command=lambda x: x.run("history", x.name),
        vault=lambda x: kv(x).read_secret_metadata(x.name),
    ),
    Row(
        "write-metadata",
        size=UNREAD_VALUE,
        setup=store,
        vault=lambda x: kv(x).update_metadata(x.name, custom_metadata={"team": x.new_name}),
    ),
    Row(
        "list",
        size=UNREAD_VALUE,
        count=BATCH,
        setup=store_folder,
        finds=True,
        client=lambda x: take(x.client.list(f"{x.name}/")),
        http=lambda x: x.http("GET /list", prefix=f"{x.name}/", limit=1000),
        command=lambda x: x.run("list", f"{x.name}/"),
        vault=lambda x: kv(x).list_secrets(x.name),
    ),
    Row(
        "list-subfolders",
        count=constant(50),
        setup=store_subfolders,
        vault=lambda x: kv(x).list_secrets(x.name),
    ),
    Row("watch", size=VALUE, count=linear(50), client=watch),
    Row("terraform-write", size=VALUE, http=write_state),
    Row(
        "terraform-read",
        size=VALUE,
        setup=write_state,
        finds=True,
        http=lambda x: x.http("GET /terraform/{name}", name=x.name),
    ),
    Row("terraform-lock", size=UNREAD_VALUE, setup=write_state, http=lock_state),
    Row(
        "terraform-delete",
        size=VALUE,
        prepare=write_state,
        http=lambda x: x.http("DELETE /terraform/{name}", name=x.name),
    ),
)
MAINTENANCE_ROWS: Final = (
    Row("audit", http=lambda x: x.http("GET /audit", limit=1)),
    Row("audit-search", entries=LINEAR, http=lambda x: x.http("GET /audit", search=x.name)),
    Row("audit-verify", entries=LINEAR, command=lambda x: x.run("audit verify", *NODE_FLAGS)),
    Row(
        "backup",
        entries=LINEAR,
        bulk=LINEAR,
        prepare=lambda x: (x.session.cluster.root / "backup").unlink(missing_ok=True),
        command=lambda x: x.run("backup", *NODE_FLAGS, "--out", "backup"),
    ),
    Row("list-root", entries=LINEAR, vault=lambda x: kv(x).list_secrets("")),
    Row("replication", http=lambda x: x.http("GET /replication")),
    Row(
        "vault-status",
        vault=lambda x: [
            x.client.sys.read_health_status(method="GET"),
            x.client.sys.read_init_status(),
            x.client.sys.read_seal_status(),
            x.client.sys.read_leader_status(),
        ],
    ),
    Row(
        "vault-mounts",
        vault=lambda x: [
            x.client.sys.enable_secrets_engine("kv-v2", x.new_name),
            x.client.sys.list_mounted_secrets_engines(),
            x.client.read("sys/internal/ui/mounts"),
            x.client.sys.read_mount_configuration(x.new_name),
            kv(x).read_configuration(x.new_name),
            x.client.sys.disable_secrets_engine(x.new_name),
        ],
    ),
)
# The rows that read the whole node come first, because the store keeps what the others write.
SERVICE: Final = Service(
    "store",
    "secure",
    (*MAINTENANCE_ROWS, *store_access.ROWS, *SECRET_ROWS, *common.ROWS),
    add_entries,
    add_bulk,
)
