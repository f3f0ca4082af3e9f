"""Other queueing systems for comparison, each configured to be as durable as it can be.

* RabbitMQ 3.10: a quorum queue on three nodes, synced on a majority.

* NATS JetStream 2.9: three replicas with file storage. It never syncs, so a power failure can lose
  confirmed messages.

* Redis: one server with a stream and `appendfsync always`. It syncs, but is not replicated.

* beanstalkd: one server with `-f 0`. It syncs, but is not replicated.
"""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

from protocol_clients import Amqp, Beanstalk, Nats, Resp
from systems import QUEUE, PendingAcks, Session, System, wait_for_port

RABBITMQ_BIN_DIR = "/usr/lib/rabbitmq/bin"


class RabbitMQ(System):
    """A RabbitMQ quorum queue with publisher confirms and push delivery with prefetch."""

    name = "RabbitMQ"
    required_commands = ("rabbitmq-server", "rabbitmqctl", "epmd")
    ports = (18501, 18502, 18503)
    epmd_port = 18500

    def __init__(self, root: Path) -> None:
        super().__init__(root)
        self._clustered = False

    def _env(self, n: int) -> dict[str, str]:
        home = f"{self.root}/{n}"
        return {
            "HOME": str(self.root),
            "RABBITMQ_NODENAME": f"rb{n}@localhost",
            "RABBITMQ_MNESIA_BASE": f"{home}/mnesia",
            "RABBITMQ_LOG_BASE": f"{home}/log",
            "RABBITMQ_NODE_PORT": str(self.ports[n]),
            "RABBITMQ_NODE_IP_ADDRESS": "127.0.0.1",
            "RABBITMQ_DIST_PORT": str(self.ports[n] + 100),
            "RABBITMQ_ENABLED_PLUGINS_FILE": f"{home}/plugins",
            "RABBITMQ_CONF_ENV_FILE": f"{home}/none",
            "RABBITMQ_CONFIG_FILE": f"{home}/none",
            "ERL_EPMD_ADDRESS": "127.0.0.1",
            "ERL_EPMD_PORT": str(self.epmd_port),
            "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": "-kernel inet_dist_use_interface {127,0,0,1}",
            "RABBITMQ_PID_FILE": f"{home}/pid",
        }

    async def start(self) -> None:
        """Start three nodes, form a cluster and declare the queue."""
        cookie = self.root / ".erlang.cookie"
        if not cookie.exists():
            cookie.write_text("QUEUEBENCH")
            cookie.chmod(0o400)
        # Start epmd explicitly. Otherwise Erlang starts it as a daemon that outlives the benchmark.
        self.launch(["epmd", "-port", str(self.epmd_port), "-address", "127.0.0.1"], "epmd.log")
        await wait_for_port(self.epmd_port, self.processes[0])
        for n in range(3):
            (self.root / str(n)).mkdir(exist_ok=True)
            (self.root / str(n) / "plugins").write_text("[].\n")
            self.launch([f"{RABBITMQ_BIN_DIR}/rabbitmq-server"], f"rabbit{n}.log", self._env(n))
        for port, process in zip(self.ports, self.processes[1:], strict=True):
            await wait_for_port(port, process)
        if not self._clustered:
            await self._rabbitmqctl(0, "await_startup")
            await asyncio.gather(*(self._join(n) for n in (1, 2)))
            self._clustered = True
        while True:
            with suppress(ConnectionError, OSError, TimeoutError):
                connection = await Amqp.connect(self.ports[0])
                await asyncio.wait_for(connection.declare(QUEUE), 2)
                connection.close()
                return
            await asyncio.sleep(0.05)

    async def _join(self, n: int) -> None:
        for command in (
            ["await_startup"],
            ["stop_app"],
            ["join_cluster", "rb0@localhost"],
            ["start_app"],
        ):
            await self._rabbitmqctl(n, *command)

    async def _rabbitmqctl(self, n: int, *command: str) -> None:
        process = await asyncio.create_subprocess_exec(
            f"{RABBITMQ_BIN_DIR}/rabbitmqctl",
            "-n",
            f"rb{n}@localhost",
            *command,
            env={**os.environ, **self._env(n)},
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
        )
        output, _ = await process.communicate()
        if process.returncode:
            raise RuntimeError(f"rabbitmqctl {command}: {output.decode()[-500:]}")

    def _signal(self, signum: int) -> None:
        super()._signal(signum)
        # Erlang may still have started a daemon on the benchmark's epmd port.
        subprocess.run(
            ["epmd", "-port", str(self.epmd_port), "-kill"], capture_output=True, check=False
        )

    def pids(self) -> list[int]:
        """Return the IDs of all processes, including those that the start scripts launched."""
        return [pid for process in self.processes for pid in with_descendants(process.pid)]

    async def reset_queue(self) -> None:
        """Delete and recreate the queue."""
        connection = await Amqp.connect(self.ports[0])
        await connection.delete(QUEUE)
        await connection.declare(QUEUE)
        connection.close()
        await asyncio.sleep(0.3)

    async def count_ready(self) -> int:
        """Return the number of ready messages."""
        connection = await Amqp.connect(self.ports[0])
        count = await connection.declare(QUEUE)
        connection.close()
        return count

    async def connect(self) -> Session:
        """Open an AMQP session."""
        return _AmqpSession(await Amqp.connect(self.ports[0]))


class _AmqpSession(Session):
    def __init__(self, connection: Amqp) -> None:
        self.connection = connection

    async def produce(self, body: bytes) -> None:
        await self.connection.publish(QUEUE, [body])[0]

    async def produce_many(self, bodies: list[bytes]) -> None:
        await asyncio.gather(*self.connection.publish(QUEUE, bodies))

    async def subscribe(self, prefetch: int, batch: int = 1) -> None:
        await self.connection.subscribe(QUEUE, prefetch)

    async def consume(self, limit: int, wait_s: float) -> list[bytes]:
        connection = self.connection
        if not connection.delivered:
            connection.arrived = connection.loop.create_future()
            try:
                await asyncio.wait_for(connection.arrived, wait_s)
            except TimeoutError:
                return []
        self.arrived_s = time.perf_counter()
        deliveries = [
            connection.delivered.popleft() for _ in range(min(limit, len(connection.delivered)))
        ]
        # AMQP does not confirm acknowledgments.
        connection.ack(deliveries[-1][0], multiple=True)
        return [body for _, body in deliveries]

    def close(self) -> None:
        self.connection.close()


class JetStream(System):
    """A NATS JetStream work queue with pull delivery and confirmed acknowledgments."""

    name = "NATS R3"
    required_commands = ("nats-server",)
    durable = False
    ports = (18511, 18512, 18513)

    def __init__(self, root: Path) -> None:
        super().__init__(root)
        self.leader_port = self.ports[0]

    async def start(self) -> None:
        """Start three servers and wait for a leader."""
        routes = ", ".join(f'"nats://127.0.0.1:{port + 100}"' for port in self.ports)
        for n, port in enumerate(self.ports):
            file = self.root / f"{n}.conf"
            file.write_text(
                f'server_name: n{n}\nlisten: "127.0.0.1:{port}"\n'
                f'jetstream {{ store_dir: "{self.root}/{n}" }}\n'
                f'cluster {{ name: c, listen: "127.0.0.1:{port + 100}", routes: [{routes}] }}\n'
            )
            self.launch(["nats-server", "-c", str(file)], f"nats{n}.log")
        for port, process in zip(self.ports, self.processes, strict=True):
            await wait_for_port(port, process)
        await self._wait_for_leader()

    async def _wait_for_leader(self) -> None:
        for _ in range(1000):
            if await self._find_leader():
                return
            await asyncio.sleep(0.03)
        raise RuntimeError("NATS did not elect a leader")

    async def _find_leader(self) -> bool:
        with suppress(TimeoutError, OSError, ValueError):
            info = await self._call_api("STREAM.INFO.Q", timeout_s=0.5)
            if "state" in info and info.get("cluster", {}).get("leader"):
                self.leader_port = self.ports[int(info["cluster"]["leader"][1:])]
                return True
            return bool(info.get("error", {}).get("code") == 404)
        return False

    async def _call_api(self, subject: str, body: object = None, timeout_s: float = 5) -> Any:
        connection = await Nats.connect(self.leader_port)
        try:
            text = json.dumps(body or {}).encode()
            response = connection.request(b"$JS.API." + subject.encode(), text)
            return json.loads(await asyncio.wait_for(response, timeout_s))
        finally:
            connection.close()

    async def reset_queue(self) -> None:
        """Recreate the stream and its consumer."""
        stream = {
            "name": "Q", "subjects": ["q"], "storage": "file", "num_replicas": 3,
            "retention": "workqueue", "max_consumers": -1, "max_msgs": -1, "max_bytes": -1,
        }  # fmt: skip
        consumer = {"stream_name": "Q", "config": {
            "durable_name": "c", "ack_policy": "explicit", "deliver_policy": "all",
            "ack_wait": 60_000_000_000, "max_ack_pending": 20_000, "max_waiting": 512,
            "replay_policy": "instant"}}  # fmt: skip
        await self._retry_api("STREAM.CREATE.Q", stream, first="STREAM.DELETE.Q")
        await self._retry_api("CONSUMER.DURABLE.CREATE.Q.c", consumer)
        await self._wait_for_leader()
        await asyncio.sleep(0.3)

    async def _retry_api(self, subject: str, body: object, first: str = "") -> None:
        """Repeat an API request until it succeeds. Send the request `first` before each attempt."""
        for _ in range(100):
            with suppress(TimeoutError):
                if first:
                    await self._call_api(first)
                if "error" not in await self._call_api(subject, body):
                    return
            await asyncio.sleep(0.2)
        raise RuntimeError(f"the NATS request {subject} keeps failing")

    async def count_ready(self) -> int:
        """Return the number of messages in the stream."""
        return int((await self._call_api("STREAM.INFO.Q"))["state"]["messages"])

    async def connect(self) -> Session:
        """Open a session with the stream's leader."""
        return _NatsSession(await Nats.connect(self.leader_port))


class _NatsSession(Session):
    def __init__(self, connection: Nats) -> None:
        self.connection = connection
        self._received: list[tuple[bytes, bytes]] = []
        connection.on_message = self._on_message
        self._acks = PendingAcks()
        self._requested = 0
        self._batch_complete: asyncio.Future[None] | None = None

    def _on_message(self, reply_to: bytes, body: bytes) -> None:
        self._received.append((reply_to, body))
        if (
            len(self._received) >= self._requested
            and self._batch_complete is not None
            and not self._batch_complete.done()
        ):
            self._batch_complete.set_result(None)

    async def produce(self, body: bytes) -> None:
        response = await self.connection.request(b"q", body)
        assert b'"seq"' in response, response

    async def produce_many(self, bodies: list[bytes]) -> None:
        await asyncio.gather(*[self.connection.request(b"q", body) for body in bodies])

    async def consume(self, limit: int, wait_s: float) -> list[bytes]:
        self._received, self._requested = [], limit
        self._batch_complete = self.connection.loop.create_future()
        no_wait = b',"no_wait":true' if limit > 1 else b""
        pull = b'{"batch":%d,"expires":%d%b}' % (limit, int(wait_s * 1e9), no_wait)
        # Messages arrive through the subscription. A reply to the pull request itself is a status
        # that means that no more messages are available.
        status = self.connection.request(b"$JS.API.CONSUMER.MSG.NEXT.Q.c", pull)
        await asyncio.wait({status, self._batch_complete}, return_when=asyncio.FIRST_COMPLETED)
        messages = self._received
        if not messages:
            await asyncio.sleep(0.002)
            return await self._acks.wait_for_oldest()
        self.arrived_s = time.perf_counter()
        for reply_to, _ in messages[:-1]:
            self.connection.transport.write(b"PUB %b 4\r\n+ACK\r\n" % reply_to)
        confirmation = self.connection.request(messages[-1][0], b"+ACK")
        return await self._acks.add(confirmation, [body for _, body in messages])

    def close(self) -> None:
        self.connection.close()


class RedisStream(System):
    """A Redis stream that is used through XADD, XREADGROUP and XACK."""

    name = "Redis stream"
    required_commands = ("redis-server",)
    port = 18520

    async def start(self) -> None:
        """Start the server and wait until it has loaded its data."""
        self.launch(
            [
                "redis-server",
                "--port",
                str(self.port),
                "--bind",
                "127.0.0.1",
                "--dir",
                str(self.root),
                "--appendonly",
                "yes",
                "--appendfsync",
                "always",
                "--save",
                "",
            ],
            "redis.log",
        )
        await wait_for_port(self.port, self.processes[0])
        connection = await Resp.connect(self.port)
        for _ in range(6000):
            if not isinstance(await connection.command(b"XLEN", b"q"), bytes):
                break
            await asyncio.sleep(0.01)
        connection.close()

    async def reset_queue(self) -> None:
        """Recreate the stream and its consumer group."""
        connection = await Resp.connect(self.port)
        await connection.command(b"DEL", b"q")
        await connection.command(b"XGROUP", b"CREATE", b"q", b"g", b"0", b"MKSTREAM")
        connection.close()

    async def count_ready(self) -> int:
        """Return the length of the stream."""
        connection = await Resp.connect(self.port)
        count = await connection.command(b"XLEN", b"q")
        connection.close()
        return int(count)

    async def connect(self) -> Session:
        """Open a session."""
        return _RedisSession(await Resp.connect(self.port))


class _RedisSession(Session):
    def __init__(self, connection: Resp) -> None:
        self.connection = connection
        self.name = b"c%d" % id(self)
        self._acks = PendingAcks()

    async def produce(self, body: bytes) -> None:
        await self.connection.command(b"XADD", b"q", b"*", b"b", body)

    async def produce_many(self, bodies: list[bytes]) -> None:
        await asyncio.gather(
            *self.connection.commands([(b"XADD", b"q", b"*", b"b", body) for body in bodies])
        )

    async def consume(self, limit: int, wait_s: float) -> list[bytes]:
        response = await self.connection.command(
            b"XREADGROUP",
            b"GROUP",
            b"g",
            self.name,
            b"COUNT",
            b"%d" % limit,
            b"BLOCK",
            b"%d" % (1 if self._acks else int(wait_s * 1000)),
            b"STREAMS",
            b"q",
            b">",
        )
        if not response:
            return await self._acks.wait_for_oldest()
        self.arrived_s = time.perf_counter()
        entries = response[0][1]
        confirmation = self.connection.command(
            b"XACK", b"q", b"g", *[entry[0] for entry in entries]
        )
        return await self._acks.add(confirmation, [entry[1][1] for entry in entries])

    def close(self) -> None:
        self.connection.close()


class Beanstalkd(System):
    """A beanstalkd server that is used through put, reserve and delete."""

    name = "beanstalkd"
    required_commands = ("beanstalkd",)
    port = 18530

    async def start(self) -> None:
        """Start the server."""
        self.launch(
            [
                "beanstalkd",
                "-l",
                "127.0.0.1",
                "-p",
                str(self.port),
                "-b",
                str(self.root),
                "-f",
                "0",
                "-z",
                "70000",
            ],
            "beanstalkd.log",
        )
        await wait_for_port(self.port, self.processes[0])

    async def reset_queue(self) -> None:
        """Restart the server with an empty log."""
        self.stop()
        for file in self.root.glob("binlog*"):
            file.unlink()
        await self.start()

    async def count_ready(self) -> int:
        """Return the number of ready jobs."""
        connection = await Beanstalk.connect(self.port)
        text = (await connection.send(b"stats-tube default\r\n"))[-1]
        connection.close()
        return int(text.split(b"current-jobs-ready: ")[1].split(b"\n")[0])

    async def connect(self) -> Session:
        """Open a session."""
        return _BeanstalkSession(await Beanstalk.connect(self.port))


class _BeanstalkSession(Session):
    def __init__(self, connection: Beanstalk) -> None:
        self.connection = connection

    async def produce(self, body: bytes) -> None:
        response = await self.connection.send(b"put 0 0 120 %d\r\n%b\r\n" % (len(body), body))
        assert response[0] == b"INSERTED", response

    async def produce_many(self, bodies: list[bytes]) -> None:
        await asyncio.gather(*[self.produce(body) for body in bodies])

    async def consume(self, limit: int, wait_s: float) -> list[bytes]:
        if limit == 1:
            blocking_reserve = b"reserve-with-timeout %d\r\n" % max(1, int(wait_s))
            responses = [await self.connection.send(blocking_reserve)]
        else:
            immediate_reserve = b"reserve-with-timeout 0\r\n"
            responses = await asyncio.gather(
                *[self.connection.send(immediate_reserve) for _ in range(limit)]
            )
        self.arrived_s = time.perf_counter()
        deliveries = [response for response in responses if response[0] == b"RESERVED"]
        if not deliveries:
            await asyncio.sleep(0.002)
        await asyncio.gather(
            *[self.connection.send(b"delete %b\r\n" % fields[1]) for fields in deliveries]
        )
        return [fields[-1] for fields in deliveries]

    def close(self) -> None:
        self.connection.close()


PEERS: tuple[type[RabbitMQ | JetStream | RedisStream | Beanstalkd], ...] = (
    RabbitMQ,
    JetStream,
    RedisStream,
    Beanstalkd,
)


def with_descendants(pid: int) -> list[int]:
    """Return the IDs of a process and all its descendants (Linux only)."""
    pids = [pid]
    for parent in pids:
        with suppress(OSError):
            for task in Path(f"/proc/{parent}/task").iterdir():
                pids += [int(child) for child in (task / "children").read_text().split()]
    return pids
