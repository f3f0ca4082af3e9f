"""A minimal but complete node built with nodekit. It broadcasts words to its peers.

Start a node as follows, and send it a word with `POST /say`:

    python -m nodekit.tests.small_node --id=n1 --addr=127.0.0.1:8000 --peers=http://127.0.0.1:8001
"""

import asyncio
import logging
import os
import socket
import sys
from collections.abc import Sequence
from dataclasses import dataclass

import msgspec

from nodekit.config import settings
from nodekit.config.access import Access, choose_access
from nodekit.config.addresses import Address, parse_address, parse_urls
from nodekit.config.settings import setting
from nodekit.config.tls import TlsContexts
from nodekit.http import health, json_body
from nodekit.http.application import Api
from nodekit.http.auth import Tokens
from nodekit.http.events import EventHub
from nodekit.http.origins import Origins
from nodekit.http.request import Request
from nodekit.http.routes import Route
from nodekit.http.server import HttpServer
from nodekit.http.static import StaticFiles
from nodekit.observability import logs
from nodekit.observability.metrics import format_prometheus
from nodekit.peers.connections import PeerLinks
from nodekit.peers.link import Link
from nodekit.system import process
from nodekit.system.data_dir import DataDir

NAME = "small-node"
log = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True)
class Config(settings.NodeConfig):
    addr: Address = setting(parse_address, "Address (host:port) for clients and peers.")
    peers: tuple[str, ...] = setting(parse_urls, "URLs of the other nodes.", default=())


class Identity(msgspec.Struct, frozen=True):
    node_id: str


class Hello(msgspec.Struct, frozen=True):
    url: str


class WordMessage(msgspec.Struct, frozen=True, tag=True, array_like=True):
    word: str


class SayRequest(msgspec.Struct, forbid_unknown_fields=True):
    word: str


_say_decoder = msgspec.json.Decoder(SayRequest)


class SmallNode:
    def __init__(self, config: Config, hub: EventHub, tls: TlsContexts | None) -> None:
        self.requests = self.errors = 0
        self.received: list[str] = []
        self.config = config
        self.hub = hub
        self.links: PeerLinks[str, Hello, WordMessage] = PeerLinks(
            NAME,
            Hello(f"{config.scheme}://{config.addr}"),
            message_type=WordMessage,
            key_of=lambda hello: hello.url,
            admit=self.admit,
            on_batch=self.on_batch,
            secret=config.cluster_secret,
            client_ssl=tls.client if tls else None,
        )

    def admit(self, hello: Hello, _: bytes | None) -> str | None:
        return None if hello.url in self.config.peers else f"{hello.url} is not listed in --peers"

    def on_batch(
        self, link: Link[str, Hello, WordMessage], messages: Sequence[WordMessage]
    ) -> None:
        for message in messages:
            self.received.append(message.word)
            self.hub.publish("received", word=message.word, source=link.key)

    def status(self) -> object:
        return {"id": self.config.node_id, "received": self.received, "missing": self.links.missing}

    def not_ready_reason(self) -> str | None:
        missing_peers = [f"{url} ({reason})" for url, reason in self.links.missing.items()]
        return f"Missing: {', '.join(missing_peers)}" if missing_peers else None

    def metrics_json(self) -> dict[str, object]:
        return {"requests": self.requests, "errors": self.errors, "received": len(self.received)}

    def metrics_prometheus(self) -> bytes:
        return format_prometheus("small", self.metrics_json(), labels={})


def service_routes(node: SmallNode) -> Sequence[Route]:
    def say(request: Request) -> None:
        word = json_body.decode(request.body, _say_decoder).word
        reached_count = sum(node.links.send(url, WordMessage(word)) for url in node.config.peers)
        request.respond(msgspec.json.encode({"reached": reached_count}))

    return (Route("POST", "/say", say, "Send a word to all peers", "write", body=SayRequest),)


def main(argv: Sequence[str]) -> int:
    return process.run_main(lambda: run(argv))


def run(argv: Sequence[str]) -> int:
    config = settings.load(Config, argv, os.environ, "SMALL_NODE", "Run a small example node.")
    logs.configure(config.node_id, config.log_format, config.log_level)
    access = choose_access(config, config.addr)
    tls = TlsContexts(config.tls) if config.tls else None
    # Bind the port before opening the directory, so that a port conflict creates no files.
    with process.bind(config.addr, "--addr") as listener:
        data_dir = DataDir.open(
            config.data_dir,
            Identity,
            lambda stored: None if stored.node_id == config.node_id else "belongs to another node",
        )
        try:
            data_dir.claim(Identity(config.node_id))
            with asyncio.Runner(loop_factory=process.loop_factory()) as runner:
                return runner.run(serve(config, access, listener, tls))
        finally:
            data_dir.close()


async def serve(
    config: Config, access: Access, listener: socket.socket, tls: TlsContexts | None
) -> int:
    stop_event, hub = process.create_stop_event(), EventHub()
    server = HttpServer(NAME, process.raise_descriptor_limit(), Origins(config.scheme, access))
    # Responds with 503 until `server.serve()` is called.
    await server.listen(listener, tls.server if tls else None)
    server.serve_not_ready("reading its log")
    node = SmallNode(config, hub, tls)
    link_route = Route("GET", "/peer/link", node.links.accept, "", None, streams=True)
    static_files = StaticFiles("nodekit.tests.page")
    routes = (
        *health.with_common_routes(node, hub, static_files, service_routes(node), NAME, "1"),
        link_route,
    )
    tokens = Tokens.load(config.tokens_file, NAME) if config.tokens_file else None
    server.serve(Api(NAME, routes, node, tokens=tokens))
    node.links.connect({url: url for url in config.peers})
    process.tune_garbage_collector()
    log.info("listening on %s://%s", config.scheme, config.addr)
    await stop_event.wait()
    log.info("stopping")
    hub.close()
    await node.links.stop()  # Stop the links first, because the server waits for their handlers.
    await server.stop(4.0)
    log.info("stopped")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
