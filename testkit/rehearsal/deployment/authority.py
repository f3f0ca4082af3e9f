"""The `openssl` commands of deploy/machines.md, for a new authority or the one from `init`."""

from collections.abc import Iterable
from pathlib import Path
from typing import Final

from testkit.rehearsal.deployment.workspace import Workspace

_REQUEST: Final = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"


class Authority:
    """A certificate authority whose files are in one directory."""

    def __init__(self, workspace: Workspace, directory: Path) -> None:
        self._workspace = workspace
        self._directory = directory

    async def create(self) -> str:
        """Create or replace the authority's key, and return its certificate."""
        self._directory.mkdir(parents=True, exist_ok=True)
        await self._workspace.run(
            f"{_REQUEST} -days 3650 -subj /CN=authority -keyout ca.key -out ca.crt "
            "-addext keyUsage=critical,keyCertSign",
            self._directory,
        )
        return (self._directory / "ca.crt").read_text()

    async def issue(self, hosts: Iterable[str], days: int = 825) -> tuple[str, str]:
        """Return a new certificate for some IP addresses, and its key."""
        names = ",".join(["DNS:localhost", *(f"IP:{host}" for host in hosts)])
        await self._workspace.run(
            f"{_REQUEST} -days {days} -subj /CN=node -keyout node.key -out node.crt -CA ca.crt "
            f"-CAkey ca.key -addext basicConstraints=CA:FALSE -addext subjectAltName={names}",
            self._directory,
        )
        key_file = self._directory / "node.key"
        self._workspace.add_private_key(key_file)
        return (self._directory / "node.crt").read_text(), key_file.read_text()
