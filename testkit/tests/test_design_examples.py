"""The worked examples of the design pages agree with the code, the lessons and the stories.

Each test computes the facts of an example, and leaves the wording around them free.

Each DESIGN.md first explains the topics of a course with these examples. After the mark "Students
can stop here", it has the decisions that span modules, and a map of the code.
"""

import json
import re

import msgspec
import pytest

from message_queue.core.placement.ring import HashRing, partition_of, stable_hash
from secure_store.core.access.policy import Effect, PolicySet, Rule, find_effective_rule
from testkit.lessons import locks, queues, store
from testkit.sim.loading import ROOT, SERVICES


def read_student_part(service):
    """Return a design page up to its stop mark, with all whitespace reduced to single spaces."""
    text = (ROOT / SERVICES[service] / "DESIGN.md").read_text(encoding="utf-8")
    student_part, mark, _ = text.partition("\n## Students can stop here\n")
    assert mark
    return " ".join(student_part.split())


def has_sentence_with(page, *facts):
    return any(all(fact in sentence for fact in facts) for sentence in page.split(". "))


def format_row(*cells):
    return f"| {' | '.join(map(str, cells))} |"


def format_angle(name):
    return f"{stable_hash(name) / 2**64 * 360:.0f}°"


def test_wait_for_graph_matches_lesson(capsys):
    page = read_student_part("lock")
    locks.form_deadlock()
    before, cycle, after = re.split(r"409, deadlock: (.*)", capsys.readouterr().out)
    edge = re.compile(r"(\w+) --waits for '(\w+)', held by--> (\w+)")

    holds = re.findall(r"^ +(\w+) +(\w+) +-$", before, re.MULTILINE)
    assert set(re.findall(r"\((\w+) holds (\w+)\)", page)) == {hold[::-1] for hold in holds}
    drawn_edges = re.findall(r"(\w+)\([\w ]+\) -->\|waits for (\w+)\| (\w+)", page)
    assert set(drawn_edges) == set(edge.findall(before))
    ((waiter, _, holder),) = edge.findall(after)
    paths = re.findall(r"\w+(?: → \w+)+", page)
    assert paths == [cycle.replace("->", "→"), f"{waiter} → {holder}"]


def test_small_ring_matches_code():
    page = read_student_part("queue")
    for node, name in enumerate(queues.NODES[:3]):
        for point in range(2):
            assert f"{name} {format_angle(f'node/{node}/{point}')}" in page
    assert has_sentence_with(page, "nodeD", format_angle("node/3/0"), format_angle("node/3/1"))

    rings = [HashRing(range(node_count), 2, 3) for node_count in (3, 4)]
    for queue in ("orders", "logs", "emails"):
        partition = partition_of(queue)
        assert f"({queue} {format_angle(f'partition/{partition}')})" in page
        replicas = [
            ", ".join(queues.NODES[node] for node in ring.preference[partition]) for ring in rings
        ]
        assert format_row(f"`{queue}`", partition, *replicas) in page


@pytest.mark.parametrize("virtual_nodes", [1, 2, queues.VIRTUAL_NODES])
def test_shares_of_ring_match_code(virtual_nodes):
    leaders = [replicas[0] for replicas in HashRing(range(3), virtual_nodes, 3).preference]
    shares = ", ".join(str(leaders.count(node)) for node in range(3))
    assert format_row(virtual_nodes, shares) in read_student_part("queue")


def test_moved_queues_match_lesson(capsys):
    queues.add_node_to_ring()
    on_ring, by_modulo = re.findall(r"hash (?:ring|% n) +(\d+%)", capsys.readouterr().out)
    page = read_student_part("queue")
    assert has_sentence_with(page, on_ring, f"{queues.QUEUE_COUNT:,}", by_modulo)


def test_mesi_states_match_story():
    """Compare the table with the story's expectations, which `test_diagrams.py` runs."""
    stories = json.loads((ROOT / "cache-py/tests/scenarios/stories.json").read_bytes())
    (story,) = (story for story in stories if story["id"] == "mesi")
    states = {"nodeA": "I", "nodeB": "I"}
    rows = []
    for action, *arguments in story["steps"]:
        if action in ("read", "write"):
            request = f"{arguments[0]} {action}s"
        elif action == "expect":
            states |= {node: lines["kota"] for node, lines in arguments[0].items()}
            rows.append(format_row(request, *states.values()))
    assert re.findall(r"\| node\w \w+ \| \w \| \w \|", read_student_part("cache")) == rows


def test_access_decisions_match_code():
    page = read_student_part("secure")
    rules = msgspec.convert(store.RULES, tuple[Rule, ...])
    rows = [
        format_row(f"`{rule.pattern}`", ", ".join(rule.verbs), rule.effect.value) for rule in rules
    ]
    assert " ".join(rows) in page

    # The page claims that neither of the additional roles changes a result.
    policies = PolicySet({"billing": rules})
    policies.put("tie", (Rule("billing/master-key", ("read", "write")),))
    policies.put("deny-all", (Rule("*", ("read", "write"), Effect.DENY),))
    requests = re.findall(r"\| (read|write) `(\S+)` \|", page)
    assert requests
    for verb, key in requests:
        rule = find_effective_rule(rules, verb, key)
        pattern = f"`{rule.pattern}`" if rule else "none"
        for roles in (("billing",), ("billing", "tie"), ("billing", "deny-all")):
            result = "allowed" if policies.allows(roles, verb, key) else "denied"
            assert format_row(f"{verb} `{key}`", pattern, result) in page
