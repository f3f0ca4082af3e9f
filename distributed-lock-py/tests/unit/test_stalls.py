"""Tests of the stall detector on a state machine without a node."""

from prometheus_client.parser import text_string_to_metric_families

from lock_manager.core.locks.commands import Acquire, ForceRelease, LockRequest
from lock_manager.metrics import Metrics
from lock_manager.node.stalls import StallDetector
from lock_support.machine_driver import MachineDriver


def test_long_queue_does_not_hide_the_stall_of_another_lock():
    locks, detector = MachineDriver(), StallDetector()
    for name, client_count in (("crowded", 1_100), ("quiet", 2)):
        requests = (LockRequest(name),)
        locks.apply(*(Acquire(f"{name}{n}", requests, 60_000, 0, "") for n in range(client_count)))
    for now_ms in (0, 20_000):
        detector.sample(locks.machine, now_ms)
    assert detector.longest(locks.machine) == {"crowded": 20, "quiet": 20}
    locks.apply(ForceRelease("quiet", "hung"))
    assert detector.longest(locks.machine) == {"crowded": 20}, "the new holder must not be blamed"


def test_lock_name_is_escaped_for_prometheus():
    name = 'a"} 1\n\\ é{'
    text = Metrics().as_prometheus({"stalled_seconds": {name: 20}}).decode()
    families = {family.name: family for family in text_string_to_metric_families(text)}
    (sample,) = families["lock_stalled_seconds"].samples
    assert (sample.labels, sample.value) == ({"lock": name}, 20)
