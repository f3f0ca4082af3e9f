"""Queries between two members, without a network."""

import asyncio
from unittest.mock import Mock

from mesi_cache.node.queries import Queries
from mesi_cache.transport.wire import KeysResponse, VerifyRequest, VerifyResponse


def connected_queries() -> tuple[Queries, Mock]:
    peers = Mock()
    peers.links.outgoing = {"b": None, "c": None}
    return Queries("a", peers, Mock()), peers


async def test_repeated_queries_do_not_pile_up() -> None:
    (queries, peers), may_respond = connected_queries(), asyncio.Event()

    async def verify(request: VerifyRequest) -> VerifyResponse:
        await may_respond.wait()
        return VerifyResponse(request.request_id, True)

    queries.serve(VerifyRequest, verify, max_running=2)
    for request_id, member in enumerate("bbbbc"):
        queries.on_query(member, VerifyRequest(request_id))
    may_respond.set()
    await asyncio.gather(*queries._tasks.running)
    queries.on_query("b", VerifyRequest(5))
    await asyncio.gather(*queries._tasks.running)
    assert [call.args[1].request_id for call in peers.send.call_args_list] == [0, 1, 4, 5]


async def test_query_gets_only_its_own_response() -> None:
    queries, peers = connected_queries()
    assert await queries.send("b", VerifyRequest(0), VerifyResponse, 0) is None
    late_id = peers.send.call_args.args[1].request_id

    def respond(_: str, request: VerifyRequest) -> None:
        queries.on_response(VerifyResponse(late_id, False))
        queries.on_response(KeysResponse(request.request_id, None))
        queries.on_response(VerifyResponse(request.request_id, True))

    peers.send = respond
    assert (await queries.send("b", VerifyRequest(0), VerifyResponse, 10)).has_passed
