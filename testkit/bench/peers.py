"""The systems that the services are compared with, and how to install them."""

import shutil
from dataclasses import dataclass, replace
from importlib.util import find_spec
from typing import Final


@dataclass(frozen=True, slots=True)
class Peer:
    """Another system and its Python client.

    Attributes:
        title: The name in the table.
        program: The name or path of the server's executable.
        how_to_install: Instructions that install `program`.
        modules: The Python modules that the client needs.
    """

    title: str
    program: str
    how_to_install: str
    modules: tuple[str, ...]

    def find_problems(self) -> list[str]:
        """Return a message with installation instructions for each part that is missing."""
        problems = [
            f"The Python module {module} is missing. "
            "Run: pip install -r testkit/bench/requirements.txt"
            for module in self.modules
            if find_spec(module) is None
        ]
        if shutil.which(self.program) is None:
            problems.append(f"The program {self.program} is missing. {self.how_to_install}")
        return problems


ETCD: Final = Peer("etcd", "etcd", "On Debian, run: apt-get install etcd-server", ("aetcd",))
# The command on Debian's PATH is a wrapper that switches to the system's rabbitmq user.
RABBITMQ: Final = Peer(
    "RabbitMQ",
    "/usr/lib/rabbitmq/bin/rabbitmq-server",
    "On Debian, run: apt-get install rabbitmq-server",
    ("aio_pika", "pika"),
)
REDIS: Final = Peer(
    "Redis", "redis-server", "On Debian, run: apt-get install redis-server", ("redis",)
)
REPLICATED_REDIS: Final = replace(REDIS, title="Redis with a replica")
SYNCED_REDIS: Final = replace(REDIS, title="Redis with a replica and `always`")
DJANGO_REDIS: Final = replace(REDIS, title="`RedisCache`")
VAULT: Final = Peer("Vault", "vault", "Install conda-forge's vault and add it to PATH.", ("hvac",))
