"""A node logs the first refusal by each limit, and reports how many watches are open."""

import pytest

from secure_store.core.access.limiter import MAX_INVALID
from secure_store.core.access.policy import MAX_RULES
from secure_store.core.keyspace.plan import MAX_TXN_OPS
from secure_store.node import watch
from secure_store.vendor.nodekit.observability import request_log
from secure_store.vendor.nodekit.observability.logs import RateLimitedLogger
from store_support.simulated_pair import SimulatedPair, simulated

pytestmark = pytest.mark.sim


@pytest.fixture(autouse=True)
def _forget_earlier_refusals(monkeypatch: pytest.MonkeyPatch) -> None:
    limiter = RateLimitedLogger(request_log.LIMIT_REMINDER_INTERVAL_S)
    monkeypatch.setattr(request_log, "_recent_limits", limiter)


def count_refusals(pair: SimulatedPair) -> int:
    return sum(line.startswith("WARNING refused") for _, line in pair.a.log)


@simulated(is_started=False)
async def test_watches_are_counted_and_their_limit_is_logged(
    pair: SimulatedPair, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watch, "MAX_WATCHERS", 1)
    await pair.start()
    async with await pair.open(pair.a, "GET", "/watch") as stream:
        await stream.content.readline()
        assert (await pair.get(pair.a, "/metrics")).json["watchers"] == 1
        for _ in range(2):
            assert (await pair.get(pair.a, "/watch")).status == 503
    assert count_refusals(pair) == 1


@simulated()
async def test_limits_with_other_statuses_are_logged(pair: SimulatedPair) -> None:
    assert (await pair.request(pair.a, "POST", "/set", {"key": "k"})).status == 400
    assert count_refusals(pair) == 0
    requests = (
        ("POST", "/set", {"key": "k" * 257, "value": 1}),
        ("POST", "/txn", {"ops": [{"op": "delete", "key": "k"}] * (MAX_TXN_OPS + 1)}),
        ("PUT", "/policies/a", {"rules": [{"pattern": "*", "verbs": ["read"]}] * (MAX_RULES + 1)}),
        ("POST", "/v1/auth/token/create", {"meta": {"a": "x" * 3000}}),
    )
    for count, request in enumerate(requests, 1):
        assert (await pair.request(pair.a, *request)).status == 400
        assert count_refusals(pair) == count
    for _ in range(MAX_INVALID + 2):
        assert (await pair.request(pair.a, "GET", "/v1/secret/data/k", token="x")).status == 403
    assert count_refusals(pair) == len(requests) + 1
