"""Properties of the failover state machine, for seeded sequences of outcomes and without I/O."""

import math
from random import Random

import pytest

from nodekit.client.credentials import TokenState
from nodekit.client.errors import NodeError, WaitElapsedError
from nodekit.client.failover import Limits, effects
from nodekit.client.failover.machine import Failover
from nodekit.client.failover.race import GIVE_UP_SILENCE_S, MAX_ATTEMPTS_IN_FLIGHT
from nodekit.client.messages import Request, Response, Safety
from nodekit.client.nodes import Health
from nodekit.client.review import Retry, WrongService
from nodekit.client.settings import Settings
from nodekit.client.transport.transport import TICK_S, Exchange

UNSENT = ("refused", "connecting", "queued")
WITHOUT_EFFECT = ("busy", "redirect", "foreign", "token")
WITH_EFFECT = ("reset", "unknown", "silent")
ENDLESS = ("connecting", "queued", "silent")
SEEDS = range(300)


class Run:
    """One request, whose attempts get outcomes from a list for each node.

    Attributes:
        outcomes: The outcome of each attempt so far.
        result: The winning attempt, or the error.
    """

    def __init__(self, rng, request, limits, outcomes_by_node, stall_s=0.0):
        urls = tuple(f"http://10.0.0.{index + 1}" for index in range(len(outcomes_by_node)))
        self.rng, self.request, self.now_s = rng, request, 0.0
        self.nodes = Settings("lock_manager", urls).nodes
        self.choices = dict(zip(self.nodes, outcomes_by_node, strict=True))
        self.outcomes: dict[Exchange, str] = {}
        self.open_until_s: dict[Exchange, float] = {}
        self.machine = Failover(self._start(self.nodes.preferred), limits, self.nodes, rng.uniform)
        self.result: Exchange | NodeError
        try:
            self.result = self._run(stall_s)
        except NodeError as error:
            self.result = error

    def _start(self, node):
        attempt = Exchange(node, self.request, self.now_s)
        outcome = self.outcomes[attempt] = self.rng.choice(self.choices[node])
        attempt.was_sent, attempt.is_queued = outcome not in UNSENT, outcome == "queued"
        attempt.is_kept_alive = attempt.is_waiting and self.rng.random() < 0.5
        delay_s = math.inf if outcome in ENDLESS else self.rng.choice((0.001, 0.05, 1.0))
        self.open_until_s[attempt] = self.now_s + delay_s
        return attempt

    def _run(self, stall_s):
        for _ in range(20_000):
            for attempt, end_s in list(self.open_until_s.items()):
                if end_s <= self.now_s and self._finish(attempt):
                    self.machine.on_final(attempt)
                    return attempt
                self._carry_out()
            wake_s = self.machine.advance(self.now_s)
            self._carry_out()
            assert list(self.open_until_s) == self.machine.race.attempts
            assert len(self.open_until_s) <= MAX_ATTEMPTS_IN_FLIGHT
            self.now_s = max(self.now_s, min([wake_s, *self.open_until_s.values()])) + stall_s
            self.machine.on_stall(stall_s)
        pytest.fail("the request does not end")

    def _finish(self, attempt):
        machine, outcome, now_s = self.machine, self.outcomes[attempt], self.now_s
        if outcome in ("refused", "reset"):
            attempt.error = ConnectionError(0, outcome)
            machine.on_error(attempt, now_s)
            return False
        attempt.response = Response(503, {}, b"")
        attempt.node.record_response(now_s)
        if outcome in ("busy", "unknown"):
            machine.on_retry(attempt, Retry(outcome, definite=outcome == "busy"), now_s)
        elif outcome == "redirect":
            leader = self.rng.choice(list(self.nodes))
            machine.on_redirect(attempt, leader.url, leader, now_s)
        elif outcome == "foreign":
            machine.on_wrong_service(attempt, WrongService(outcome), now_s)
        elif outcome == "token":
            return not machine.on_token_rejected(attempt, 401, TokenState(True, True), now_s)
        return outcome == "success"

    def _carry_out(self):
        while self.machine.effects:
            match self.machine.effects.pop(0):
                case effects.Start(node):
                    self.machine.on_started(self._start(node))
                case effects.Close(attempt):
                    del self.open_until_s[attempt]
                case effects.Mark(node, health):
                    node.health = health
                case effects.Check(node):
                    if set(self.choices[node]) <= set(ENDLESS):
                        node.health = Health.SILENT
                    else:
                        node.record_response(self.now_s)
                case _:
                    pass


def draw_run(seed, safety, stall_s=0.0):
    rng, outcomes = Random(seed), (*UNSENT, *WITHOUT_EFFECT, *WITH_EFFECT, "success")
    request = Request("POST", "/", safety, wait_s=rng.choice((0, 0, 0.5, 8)))
    limits = Limits(rng.choice((0.3, 4)), rng.choice((0, math.inf)), ends_wait=rng.random() < 0.5)
    nodes = [rng.sample(outcomes, rng.randint(1, 3)) for _ in range(rng.randint(1, 4))]
    return Run(rng, request, limits, nodes, stall_s), limits


@pytest.mark.parametrize("stall_s", [0, 0.5])
def test_request_ends_by_its_deadline(stall_s):
    for seed in SEEDS:
        run, limits = draw_run(seed, list(Safety)[seed % 3], stall_s)
        wait_s = run.request.wait_s
        grace_s = GIVE_UP_SILENCE_S + TICK_S if limits.ends_wait and wait_s else 1e-9
        assert run.now_s <= wait_s + limits.timeout_s + grace_s + 2 * stall_s, seed
        assert not isinstance(run.result, WaitElapsedError) or run.now_s >= wait_s, seed


def test_unsafe_request_takes_effect_at_most_once():
    for seed in SEEDS:
        outcomes = draw_run(seed, Safety.ONCE)[0].outcomes.values()
        assert sum(outcome in (*WITH_EFFECT, "success") for outcome in outcomes) <= 1, seed


@pytest.mark.parametrize("safety", [Safety.IDEMPOTENT, Safety.ONCE])
def test_definite_result_means_that_no_other_attempt_took_effect(safety):
    for seed in SEEDS:
        run, _ = draw_run(seed, safety)
        others = {outcome for attempt, outcome in run.outcomes.items() if attempt is not run.result}
        if getattr(run.result, "definite", run.machine.is_definite):
            assert others <= {*UNSENT, *WITHOUT_EFFECT}, seed


@pytest.mark.parametrize("wait_s", [0, 30])
def test_one_healthy_node_is_enough(wait_s):
    for seed in SEEDS:
        rng = Random(seed)
        nodes = [[rng.choice((*UNSENT, *WITH_EFFECT, "busy", "foreign"))] for _ in range(2)]
        nodes.insert(rng.randrange(3), ["success"])
        run = Run(rng, Request("POST", "/", Safety.IDEMPOTENT, wait_s=wait_s), Limits(10), nodes)
        assert isinstance(run.result, Exchange), seed
        assert run.now_s < 4, seed


def test_endless_new_tokens_end_in_the_rejection():
    for seed in SEEDS:
        run = Run(Random(seed), Request("GET", "/", Safety.READ), Limits(60), [["token"]] * 3)
        assert isinstance(run.result, Exchange), seed
        assert run.now_s < 5, seed
