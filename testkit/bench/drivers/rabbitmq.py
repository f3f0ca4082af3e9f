"""Three RabbitMQ nodes with quorum queues, and aio-pika connected to the queues' leader."""

import asyncio
import itertools
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any, Final

from testkit.bench.draining import WORKER_PREFETCH, Turn, draining_target
from testkit.bench.drivers.queue import PREFETCH, name_queues
from testkit.bench.load import VALUE, Target
from testkit.bench.peers import RABBITMQ
from testkit.bench.servers import Testbed
from testkit.cluster import Cluster, NodeProcess, NodeView

SIZE: Final = 3
START_TIMEOUT_S: Final = 120
ERLANG_FLAGS: Final = "-start_epmd false -kernel inet_dist_use_interface {127,0,0,1}"


def _port(address: str) -> str:
    return address.rpartition(":")[2]


def _environment(view: NodeView) -> dict[str, str]:
    root = view.data_dir.parent
    return {
        "HOME": str(root),  # The location of the Erlang cookie.
        "ERL_EPMD_ADDRESS": "127.0.0.1",
        "ERL_EPMD_PORT": _port(view.real(0, "epmd")),
        "RABBITMQ_NODENAME": f"node{view.index}@localhost",
        "RABBITMQ_NODE_IP_ADDRESS": "127.0.0.1",
        "RABBITMQ_NODE_PORT": _port(view.bind("amqp")),
        "RABBITMQ_DIST_PORT": _port(view.bind("peer")),
        "RABBITMQ_MNESIA_BASE": str(view.data_dir),
        "RABBITMQ_LOG_BASE": str(root),
        "RABBITMQ_CONFIG_FILE": str(root / "rabbitmq.conf"),
        "RABBITMQ_CONF_ENV_FILE": str(root / "absent"),
        "RABBITMQ_ENABLED_PLUGINS_FILE": str(root / "absent"),
        "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": ERLANG_FLAGS,
        "RABBITMQ_CTL_ERL_ARGS": ERLANG_FLAGS,
        # The start script then replaces itself with the server, which keeps the PID.
        "RUNNING_UNDER_SYSTEMD": "true",
    }


def _write_configuration(root: Path) -> None:
    cookie = root / ".erlang.cookie"
    cookie.touch(0o600)
    cookie.write_text(secrets.token_hex())
    lines = ["cluster_formation.peer_discovery_backend = classic_config"]
    lines += [
        f"cluster_formation.classic_config.nodes.{index + 1} = node{index}@localhost"
        for index in range(SIZE)
    ]
    (root / "rabbitmq.conf").write_text("\n".join(lines) + "\n")


@asynccontextmanager
async def _run_servers(testbed: Testbed) -> AsyncIterator[Cluster]:
    with testbed.prepare_cluster(
        lambda _: [RABBITMQ.program],
        SIZE,
        channels=("amqp", "peer", "epmd"),
        env=_environment,
        scheme="amqp",
    ) as cluster:
        _write_configuration(cluster.root)
        env = _environment(cluster.views[0])

        def create_process(name: str, *argv: str) -> NodeProcess:
            return NodeProcess(name, argv, log=cluster.root / f"{name}.log", env=env)

        # Erlang would otherwise start its port mapper as a daemon that outlives the benchmark.
        with create_process("epmd", "epmd", "-d") as port_mapper:
            await port_mapper.wait_log("epmd running")
            for node in cluster.nodes:  # Nodes that start together can form separate clusters.
                node.start()
                await node.wait_log("completed with", START_TIMEOUT_S)
            # In a smaller cluster, a quorum queue would silently get fewer replicas.
            control = str(Path(RABBITMQ.program).with_name("rabbitmqctl"))
            with create_process("ctl", control, "await_online_nodes", str(SIZE)) as check:
                assert await check.wait(START_TIMEOUT_S) == 0, check.output()
            yield cluster


@asynccontextmanager
async def _connect(
    testbed: Testbed, names: list[str], prefetch: int = PREFETCH
) -> AsyncIterator[tuple[Cluster, list[Any], Callable[[str], Awaitable[object]]]]:
    """Yield the cluster, the queues and a function that publishes to the queue with a given name.

    Each queue has its own channel, because aio-pika writes one message at a time on a channel.
    """
    aio_pika = import_module("aio_pika")
    create_message = partial(
        aio_pika.Message, VALUE.encode(), delivery_mode=aio_pika.DeliveryMode.PERSISTENT
    )
    async with (
        _run_servers(testbed) as cluster,
        await aio_pika.connect(cluster.url(0)) as connection,
    ):
        queues, exchanges = [], {}
        for name in names:
            channel = await connection.channel(publisher_confirms=True)
            await channel.set_qos(prefetch_count=prefetch)
            arguments = {"x-queue-type": "quorum"}
            queues.append(await channel.declare_queue(name, durable=True, arguments=arguments))
            exchanges[name] = channel.default_exchange
        yield cluster, queues, lambda name: exchanges[name].publish(create_message(), name)


@asynccontextmanager
async def produce(testbed: Testbed, *, queues: int) -> AsyncIterator[Target]:
    """Publish one message to the next queue, and wait for the confirmation."""
    names = name_queues(queues)
    next_names = itertools.cycle(names)
    async with _connect(testbed, names) as (cluster, _, publish):
        yield Target(cluster, lambda _: publish(next(next_names)))


@asynccontextmanager
async def produce_and_consume(testbed: Testbed, *, queues: int) -> AsyncIterator[Target]:
    """Publish one message to the caller's queue, receive one and acknowledge it."""
    names = name_queues(queues)
    inboxes = [asyncio.Queue[Any]() for _ in names]
    async with _connect(testbed, names) as (cluster, declared_queues, publish):
        for queue, inbox in zip(declared_queues, inboxes, strict=True):
            await queue.consume(inbox.put)

        async def call(caller: int) -> None:
            await publish(names[caller % queues])
            message = await inboxes[caller % queues].get()
            await message.ack()  # AMQP does not confirm an acknowledgment.

        yield Target(cluster, call)


@asynccontextmanager
async def drain(testbed: Testbed, *, job_s: float, blocking: bool) -> AsyncIterator[Target]:
    """Drain a backlog with the usual loop of aio-pika, or of pika if `blocking` is true."""

    async def work(turn: Turn) -> None:
        async with queue.iterator() as messages:
            async for message in messages:
                async with message.process():
                    turn.run_job()
                if turn.is_finished:
                    break

    def work_blocking(turn: Turn) -> None:
        for method, _, _ in channel.consume("jobs"):
            turn.run_job()
            channel.basic_ack(method.delivery_tag)
            if turn.is_finished:
                break
        channel.cancel()

    def fill(count: int) -> Awaitable[object]:
        return asyncio.gather(*(publish("jobs") for _ in range(count)))

    pika = import_module("pika")
    async with _connect(testbed, ["jobs"], WORKER_PREFETCH) as (cluster, (queue,), publish):
        # pika sends heartbeats only during a turn.
        parameters = pika.URLParameters(f"{cluster.url(0)}/?heartbeat=0")
        with pika.BlockingConnection(parameters) as connection:
            channel = connection.channel()
            channel.basic_qos(prefetch_count=WORKER_PREFETCH)
            yield draining_target(cluster, fill, work_blocking if blocking else work, job_s)
