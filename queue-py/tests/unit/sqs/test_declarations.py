"""Tests of how `--queues_file` is read."""

import json
from pathlib import Path

import pytest

from message_queue.sqs.declarations import Declarations
from message_queue.vendor.nodekit.config.settings import ConfigError


def load(tmp_path: Path, text: str, encoding: str = "utf-8") -> Declarations:
    (tmp_path / "queues.json").write_text(text, encoding)
    return Declarations.load(tmp_path / "queues.json")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_every_named_queue_is_declared(tmp_path: Path, encoding: str) -> None:
    policy = {"deadLetterTargetArn": "arn:aws:sqs:eu-west-1:1:failed", "maxReceiveCount": 2}
    document = {
        "queues": {"jobs": {"max_length": 5, "sqs": {"DelaySeconds": 3, "RedrivePolicy": policy}}},
        "topics": {"events": {"subscriptions": {"é": {"filter": {"kind": "a"}}}}},
    }
    declarations = load(tmp_path, json.dumps(document, ensure_ascii=False), encoding)
    assert declarations.queues == {
        "jobs": {
            "max_length": 5,
            "dead_letter": "failed",
            "max_deliveries": 2,
            "sqs": {"DelaySeconds": "3"},
        },
        "failed": {"sqs": {}},
        "é": {},
    }
    assert declarations.topics["events"]["é"].filter == {"kind": "a"}


@pytest.mark.parametrize(
    ("text", "pattern"),
    [
        ("", "empty"),
        ('{\n"queues": {,}}', "line 2"),
        ('{"queue": {}}', "unknown field `queue`"),
        ('{"queues": {"a": {}, "a": {}}}', "duplicate key 'a'"),
        ('{"queues": {"": {}}}', "name is empty"),
        ('{"queues": {"a\\u0000": {}}}', "NUL"),
        ('{"queues": {"a": null}}', "queue 'a'"),
        ('{"queues": {"a": {"visibility": 1}}}', "queue 'a'.*visibility"),
        ('{"queues": {"a": {"max_length": 0}}}', "queue 'a'.*max_length"),
        ('{"queues": {"a": {"dead_letter": "b"}, "b": {"dead_letter": "a"}}}', "a -> b -> a"),
        ('{"queues": {"a": {"sqs": {"Colour": "red"}}}}', "queue 'a'.*Colour"),
        ('{"queues": {"a": {"sqs": {"FifoQueue": true}}}}', r"\.fifo"),
        ('{"queues": {"a": {"visibility_ms": 1, "sqs": {"VisibilityTimeout": 1}}}}', "also set"),
        ('{"topics": {"t": {"subscriptions": {"q": {"filter": {"h": []}}}}}}', "topic 't'.*'q'.*h"),
        ('{"topics": {"t": {"sns": {"Colour": "red"}}}}', "topic 't'.*Colour"),
        ('{"topics": {"t": {"sns": {"ContentBasedDeduplication": true}}}}', "topic 't'.*FIFO"),
        ('{"topics": {"t.fifo": {"sns": {"FifoTopic": false}}}}', r"\.fifo"),
    ],
)
def test_invalid_file_is_rejected_with_the_entry(tmp_path: Path, text: str, pattern: str) -> None:
    with pytest.raises(ConfigError, match=pattern):
        load(tmp_path, text)


def test_named_queue_keeps_its_surrounding_spaces(tmp_path: Path) -> None:
    document = {
        "queues": {"a": {"dead_letter": " failed "}},
        "topics": {"t": {"subscriptions": {"q ": {}}}},
    }
    assert load(tmp_path, json.dumps(document)).queues.keys() == {"a", " failed ", "q "}
