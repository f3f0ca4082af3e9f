"""A pair with a witness and a relay, started with the commands that `init` prints."""

import shlex
import ssl
import sys
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from store_support.cluster import run_command
from testkit.cluster import HttpClient, NodeProcess, Reply, Reservation, until


@dataclass(frozen=True)
class InitializedPair:
    """The processes `a`, `b` and `witness`. `urls` also has the entry `relay`."""

    root: Path
    output: str
    urls: dict[str, str]
    processes: dict[str, NodeProcess]

    @property
    def token(self) -> str:
        """The first admin token."""
        return (self.root / "client" / "ops.token").read_text().strip()

    @property
    def certificates(self) -> Path:
        """The file with both nodes' certificates."""
        return self.root / "client" / "nodes.crt"

    def client(self, name: str) -> HttpClient:
        """Return a client that treats the certificates as authorities, as hvac does."""
        context = ssl.create_default_context(cafile=self.certificates)
        context.verify_flags &= ~ssl.VERIFY_X509_PARTIAL_CHAIN
        headers = {"Authorization": f"Bearer {self.token}"}
        return HttpClient.from_url(self.urls[name], tls=context, headers=headers)

    async def wait_failover_ready(self) -> tuple[str, str]:
        """Wait until a failover would succeed, and return the names of the primary and replica."""
        names_by_role: dict[str, str] = {}

        async def is_ready() -> bool:
            names_by_role.clear()
            for name in ("a", "b"):
                async with self.client(name) as client:
                    reply = await client.get("/status")
                is_open = isinstance(reply, Reply) and reply.status == 200
                if is_open and reply.json["witness"]["failover_ready"]:
                    names_by_role[reply.json["role"]] = name
            return names_by_role.keys() == {"primary", "replica"}

        await until(is_ready)
        return names_by_role["primary"], names_by_role["replica"]


@contextmanager
def initialized_pair(
    directory: Path, flags: Mapping[str, list[str]] | None = None
) -> Iterator[InitializedPair]:
    """Run `init` in a directory, and start the three processes without waiting for them.

    `flags` has additional flags for some of the processes.
    """
    with ExitStack() as stack:
        addresses = {}
        for name in ("a", "b", "witness", "relay"):
            reservation = Reservation()
            stack.callback(reservation.release)
            addresses[name] = reservation.address
        options = f"--witness={addresses['witness']}", "--out=my setup"
        relay_option = f"--relay_port={addresses['relay'].rpartition(':')[2]}"
        hosts = addresses["a"], addresses["b"]
        output = run_command(directory, "init", *hosts, *options, relay_option).stdout
        root = directory / "my setup"
        commands = [line for line in output.splitlines() if "--addr" in line]
        processes = {}
        for name, command in zip(("witness", "a", "b"), commands, strict=True):
            argv = [sys.executable, *shlex.split(command)[1:], *(flags or {}).get(name, ())]
            process = NodeProcess(name, argv, log=directory / f"{name}.log", cwd=root / name)
            processes[name] = stack.enter_context(process)
        urls = {name: f"https://{address}" for name, address in addresses.items()}
        yield InitializedPair(root, output, urls, processes)
