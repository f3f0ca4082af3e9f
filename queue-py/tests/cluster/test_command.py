"""Tests of the `message-queue` command and of `--queues_file`, on a real node."""

import asyncio
import json
import sys
from asyncio.subprocess import PIPE
from collections.abc import AsyncIterator
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
import pytest_asyncio
from click.testing import CliRunner, Result

from message_queue.cli import program
from message_queue.cli.main import main
from message_queue.vendor.nodekit.cli import progress
from queue_support.http_calls import get, post, produce, put
from queue_support.nodes import DEADLINE_S, MAIN, queue_cluster
from testkit.cluster import Cluster, until

pytestmark = [pytest.mark.cluster, pytest.mark.full, pytest.mark.asyncio(loop_scope="module")]
DECLARATIONS = {
    "queues": {
        "declared": {"visibility_ms": 5000},
        "declared.fifo": {"sqs": {"ContentBasedDeduplication": True}},
        "retry.dead": {"dead_letter": "retry"},  # A cycle, until the next entry has been applied.
        "retry": {"dead_letter": None},
    },
    "topics": {"declared": {"subscriptions": {"declared": {"filter": {"kind": "a"}}}}},
}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    root = tmp_path_factory.mktemp("command")
    (root / "queues.json").write_text(json.dumps(DECLARATIONS), "utf-8")
    async with queue_cluster(
        root, size=1, flags=(f"--queues_file={root / 'queues.json'}",)
    ) as cluster:
        yield cluster


async def run(cluster: Cluster, *args: str, text: str = "") -> Result:
    """Run a subcommand in this process."""
    env = {"MESSAGE_QUEUE_URL": cluster.urls[0]}
    return await asyncio.to_thread(CliRunner().invoke, main, args, text, env, False)


async def rows(cluster: Cluster, *args: str) -> list[Any]:
    """Run a subcommand that must succeed, and return its JSON output."""
    result = await run(cluster, *args, "--json")
    assert result.exit_code == 0, result.output
    return list(map(json.loads, result.stdout.splitlines()))


async def bodies(cluster: Cluster, queue: str) -> list[object]:
    return [message["body"] for message in await rows(cluster, "peek", queue)]


async def spawn(cluster: Cluster, name: str, *args: str) -> asyncio.subprocess.Process:
    """Start a subcommand in its own process."""
    command = (sys.executable, "-m", "message_queue", name, f"--url={cluster.urls[0]}", *args)
    return await asyncio.create_subprocess_exec(
        *command, cwd=MAIN.parent, stdin=PIPE, stdout=PIPE, stderr=PIPE
    )


async def test_queue_can_be_created_configured_inspected_and_removed(cluster: Cluster) -> None:
    name = "a/b é"
    assert (await run(cluster, "configure", name, "--max-length=1")).exit_code == 1
    await rows(cluster, "create", name, "--visibility=1.5", "--max-length=7")
    [settings] = await rows(cluster, "configure", name, "--max-deliveries=none", "--retention=60")
    assert (settings["visibility_ms"], settings["max_length"]) == (1500, 7)
    assert (settings["max_deliveries"], settings["retention_ms"]) == (None, 60_000)
    await run(cluster, "send", name, "--lines", text="one\ntwo\n")
    assert await bodies(cluster, name) == await bodies(cluster, name) == ["one", "two"]
    assert (await rows(cluster, "purge", name))[0]["messages"] == 2
    assert await bodies(cluster, name) == []
    await rows(cluster, "delete", name)
    for subcommand in ("peek", "purge", "delete"):
        assert (await run(cluster, subcommand, name)).exit_code == 1
    for option in ("--visibility=none", "--retention=nan", "--max-length=0"):
        assert (await run(cluster, "create", name, option)).exit_code == 2


async def test_topic_delivers_to_the_queues_whose_filter_matches(cluster: Cluster) -> None:
    assert (await run(cluster, "publish", "events", "early")).exit_code == 1
    await run(cluster, "subscribe", "events", "all")
    await run(cluster, "subscribe", "events", "some", "--filter=kind=a", "--filter=kind=b")
    assert (await run(cluster, "subscribe", "events", "x", '--filter={"a": []}')).exit_code == 1
    assert await rows(cluster, "publish", "events", "1", "--header=kind=b") == [{"copies": 2}]
    assert (await run(cluster, "publish", "events", "--lines", text="2\n3\n")).stdout == "2\n"
    received = await run(cluster, "receive", "all", "--max=3", f"--wait={DEADLINE_S}")
    assert received.stdout.split() == ["1", "2", "3"]
    assert (await run(cluster, "receive", "some", f"--wait={DEADLINE_S}")).stdout == "1\n"
    assert (await run(cluster, "receive", "some", "--wait=0.1")).exit_code == 1
    assert [(await run(cluster, "unsubscribe", "events", "all")).exit_code for _ in "ab"] == [0, 1]
    [topic] = [row for row in await rows(cluster, "topics") if row["topic"] == "events"]
    assert [item["filter"] for item in topic["subscriptions"]] == [{"kind": ["a", "b"]}]
    await run(cluster, "delete-topic", "events")
    assert "events" not in (await run(cluster, "topics")).stdout


@pytest.fixture
def terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the commands prompt as they do in a terminal."""
    monkeypatch.setattr(program, "sys", SimpleNamespace(stdin=SimpleNamespace(isatty=lambda: True)))


@pytest.mark.usefixtures("terminal")
@pytest.mark.parametrize(
    ("command", "prompt", "count"),
    [
        ("purge", "7 in total: 2 ready, 0 in flight, 0 delayed and 5 pending", 7),
        ("delete", "7 in total: 2 ready, 0 in flight, 0 delayed and 5 pending", 7),
        ("unsubscribe", "pending messages (5)", 5),
        ("delete-topic", "subscriptions (1) and their pending messages (5)", 5),
    ],
)
async def test_prompt_and_result_count_the_pending_copies(
    cluster: Cluster, command: str, prompt: str, count: int
) -> None:
    name = f"capped-{command}"
    async with cluster.client(0) as client:
        await put(client, f"/queues/{name}", {"max_length": 2})
        await put(client, f"/topics/{name}/subscriptions/{name}", {})
        await post(client, "/publish", {"topic": name, "messages": [{"body": 1}] * 7})

        async def is_full() -> bool:
            [item] = (await get(client, f"/topics/{name}")).json["subscriptions"]
            return bool(item["pending"] == 5)

        await until(is_full)
    arguments = [command, *[name] * (2 if command == "unsubscribe" else 1)]
    declined = await run(cluster, *arguments, text="n\n")
    assert (declined.exit_code, prompt in declined.stderr) == (1, True), declined.output
    assert (await rows(cluster, *arguments, "--yes"))[0]["messages"] == count


@pytest.mark.usefixtures("terminal")
async def test_subscribing_again_shows_the_old_filter_and_keeps_the_envelope(
    cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    async def subscribe(*options: str, text: str = "") -> tuple[Result, object]:
        result = await run(cluster, "subscribe", "again", "again", *options, text=text)
        [item] = (await get(client, "/topics/again")).json["subscriptions"]
        assert item["envelope"]
        return result, item["filter"]

    old = {"a": [1], "b": ["x"]}
    async with cluster.client(0) as client:
        await put(client, "/topics/again/subscriptions/again", {"filter": old, "envelope": True})
        result, _ = await subscribe('--filter={"b": ["x"], "a": [1]}')
        assert (result.exit_code, result.output, caplog.text) == (0, "", "")
        for options in ([], ['--filter={"a": [true], "b": ["x"]}']):
            result, current = await subscribe(*options, text="n\n")
            assert (result.exit_code, current) == (1, old)
            assert '{"a":[1],"b":["x"]}' in result.stderr
        result, current = await subscribe("--yes")
        assert (result.exit_code, current) == (0, None)
        assert '{"a":[1],"b":["x"]}' in caplog.text


NUMBERS = ["19.90", "1e0", "-0", "0.1234567890123456789012", "1e" + "9" * 30, "9" * 300]
INDENTED_BODY = '{\r\n "n": [\n  ' + ",\n  ".join(NUMBERS) + '\n ],\n "n": "a \\n\\u00e9"\n}'
COMPACT_BODY = '{"n":[' + ",".join(NUMBERS) + '],"n":"a \\n\\u00e9"}'
HEADERS = '{"price":19.90,"one":1e0}'


async def produce_indented(cluster: Cluster, queue: str) -> None:
    async with cluster.client(0) as client:
        await produce(client, queue, msgspec.Raw(INDENTED_BODY), headers=msgspec.Raw(HEADERS))


async def test_json_output_has_one_line_with_every_digit(cluster: Cluster) -> None:
    await produce_indented(cluster, "digits")
    assert COMPACT_BODY[:50] in (await run(cluster, "peek", "digits")).stdout
    for command in (["peek"], ["receive", f"--wait={DEADLINE_S}"]):
        [line] = (await run(cluster, *command, "digits", "--json")).stdout.splitlines()
        assert f'"body":{COMPACT_BODY}' in line
        assert f'"headers":{HEADERS}' in line


async def test_sent_json_keeps_every_digit(cluster: Cluster) -> None:
    await run(cluster, "subscribe", "sent", "sent")
    for command in ("send", "publish"):
        await run(cluster, command, "sent", "--json", text=INDENTED_BODY)
        await run(cluster, command, "sent", "--json", "--lines", text=COMPACT_BODY)
    received = await run(cluster, "receive", "sent", "--max=4", f"--wait={DEADLINE_S}")
    assert received.stdout.splitlines() == [COMPACT_BODY] * 4


async def test_worker_receives_a_restored_message_unchanged(
    cluster: Cluster, tmp_path: Path
) -> None:
    await produce_indented(cluster, "saved")
    backup = str(tmp_path / "backup.jsonl")
    assert (await run(cluster, "backup", backup)).exit_code == 0
    script = (
        "import os, sys; "
        "sys.stdout.buffer.write(os.environ['MESSAGE_HEADERS'].encode() + sys.stdin.buffer.read())"
    )
    async with queue_cluster(tmp_path, size=1) as restored:
        assert (await run(restored, "restore", backup)).exit_code == 0
        worker = await spawn(restored, "work", "--idle=0.5", "saved", sys.executable, "-c", script)
        output, _ = await asyncio.wait_for(worker.communicate(), DEADLINE_S)
    assert output.decode() == HEADERS + INDENTED_BODY


async def test_message_that_would_expire_during_its_delay_is_not_sent(cluster: Cluster) -> None:
    result = await run(cluster, "send", "never", "text", "--delay=3", "--ttl=1")
    assert (result.exit_code, result.stdout) == (1, "")
    assert "3000 ms" in result.stderr
    assert "1000 ms" in result.stderr


async def test_each_line_is_sent_as_soon_as_it_arrives(cluster: Cluster) -> None:
    sender = await spawn(cluster, "send", "tail", "--lines")
    assert sender.stdin is not None
    assert sender.stdout is not None
    async with asyncio.timeout(DEADLINE_S):
        sender.stdin.write(b"one\n")
        await sender.stdout.readline()
        assert await bodies(cluster, "tail") == ["one"]
        await sender.communicate(b"two")
    assert (sender.returncode, await bodies(cluster, "tail")) == (0, ["one", "two"])


async def test_blank_lines_are_skipped_and_a_bad_line_is_named(cluster: Cluster) -> None:
    result = await run(
        cluster, "send", "json", "--lines", "--json", text='1\n  \n2\n{"n": 2,}\n3\n'
    )
    assert (result.exit_code, "line 4" in result.stderr) == (2, True)
    assert await bodies(cluster, "json") == [1, 2]
    result = await run(cluster, "send", "long", "--lines", text="a\n" + "x" * (2 << 20))
    assert (result.exit_code, "line 2" in result.stderr) == (1, True)


async def test_lines_fill_a_queue_that_is_smaller_than_a_batch(cluster: Cluster) -> None:
    await rows(cluster, "create", "narrow", "--max-length=3")
    lines = "".join(f"{number}\n" for number in range(8))
    sent, received = await asyncio.gather(
        *[
            (await spawn(cluster, *args)).communicate(lines.encode())
            for args in (
                ("send", "narrow", "--lines"),
                ("receive", "narrow", "--max=8", f"--wait={DEADLINE_S}"),
            )
        ]
    )
    assert received[0].decode().split() == lines.split(), sent


async def test_worker_is_not_idle_while_its_commands_run(cluster: Cluster) -> None:
    await run(cluster, "send", "slow", "--lines", text="1\n2\n3\n")
    job = (sys.executable, "-c", "import time; time.sleep(0.5); print(input())")
    worker = await spawn(cluster, "work", "slow", "--idle=0.1", "--", *job)
    output, _ = await worker.communicate()
    assert (worker.returncode, output.split()) == (0, [b"1", b"2", b"3"])


async def test_worker_runs_a_message_whose_headers_exceed_a_variable(cluster: Cluster) -> None:
    async with cluster.client(0) as client:
        message = {"queue": "wide", "body": "1", "headers": {"trace": "x" * 950_000}}
        assert (await client.post("/produce", message)).status == 201
    job = (sys.executable, "-c", "import os; print(input(), len(os.getenv('MESSAGE_HEADERS', '')))")
    # The idle timeout must not expire while the worker is still reading this large delivery.
    worker = await spawn(cluster, "work", "wide", "--idle=3", "--", *job)
    output, errors = await worker.communicate()
    assert (worker.returncode, output.split()) == (0, [b"1", b"0"])
    assert b"MESSAGE_HEADERS" in errors


async def test_worker_continues_after_a_message_cannot_be_settled(cluster: Cluster) -> None:
    await run(cluster, "send", "overtaken", "fail")
    [message] = await rows(cluster, "peek", "overtaken")
    script = (
        "import os, sys, time; body = input(); print(body, flush=True)\n"
        "while not os.path.exists(sys.argv[1]): time.sleep(0.01)\n"
        "sys.exit(body == 'fail')"
    )
    gate = cluster.root / "gate"
    job = (sys.executable, "-c", script, str(gate))
    worker = await spawn(cluster, "work", "overtaken", "--idle=0.1", "--", *job)
    assert worker.stdout is not None
    await worker.stdout.readline()
    async with cluster.client(0) as other_consumer:  # This makes the worker's nack fail.
        epoch = (await get(other_consumer, "/queues/overtaken")).json["epoch"]
        await other_consumer.post("/nack", {"message_id": message["id"], "receipt": f"{epoch}.1"})
        await get(other_consumer, "/consume?queue=overtaken&visibility_ms=600000")
    await run(cluster, "send", "overtaken", "next")
    gate.touch()
    output, errors = await worker.communicate()
    assert (worker.returncode, output.split()) == (0, [b"next"])
    assert b"was lost" in errors


async def test_worker_lets_a_lost_message_without_a_group_finish(cluster: Cluster) -> None:
    async with cluster.client(0) as client:
        await put(client, "/queues/ungrouped", {"visibility_ms": 2000})
    await run(cluster, "send", "ungrouped", "job")
    script = (
        "import os, sys, time; print('started', flush=True)\n"
        "while not os.path.exists(sys.argv[1]): time.sleep(0.01)\n"
        "print('finished')"
    )
    gate = cluster.root / "ungrouped-gate"
    job = (sys.executable, "-c", script, str(gate))
    worker = await spawn(cluster, "work", "ungrouped", "--idle=0.1", "--", *job)
    await worker.stdout.readline()
    cluster.pause(0)
    try:
        await worker.stderr.readuntil(b"the lease was lost, but the command continues")
    finally:
        cluster.resume(0)
    gate.touch()
    output, _ = await worker.communicate()
    assert (worker.returncode, output.split()) == (0, [b"finished"])
    assert await rows(cluster, "peek", "ungrouped") == []


@pytest.mark.parametrize("option", ["--retry=nan", "--retry=inf", "--idle=nan"])
async def test_worker_rejects_durations_that_are_not_finite(cluster: Cluster, option: str) -> None:
    assert (await run(cluster, "work", option, "jobs", "--", "program")).exit_code == 2


async def test_mistyped_program_stops_the_worker_without_an_attempt(cluster: Cluster) -> None:
    await run(cluster, "send", "typo", "--lines", text="1\n2\n3\n")
    worker = await spawn(cluster, "work", "typo", "--jobs=2", "--", "./resze.sh")
    _, errors = await worker.communicate()
    assert (worker.returncode, b"resze.sh" in errors) == (127, True)
    messages = await rows(cluster, "receive", "typo", "--max=3")
    assert [message["attempt"] for message in messages] == [1, 1, 1]


async def test_declarations_exist_when_ready_and_are_safe_to_apply_again(cluster: Cluster) -> None:
    async with cluster.client(0) as client:
        fifo_settings = (await get(client, "/queues/declared.fifo")).json["settings"]
        assert fifo_settings["sqs"]["ContentBasedDeduplication"] == "true"
        assert (await get(client, "/queues/retry.dead")).json["settings"]["dead_letter"] == "retry"
        await put(client, "/queues/declared", {"visibility_ms": 1, "max_length": 9})
    for body, kind in (("1", "b"), ("2", "a")):
        await rows(cluster, "publish", "declared", body, f"--header=kind={kind}")
    assert await cluster.nodes[0].terminate() == 0
    # Without a node, the commands must not conclude that the queue is empty.
    assert (await run(cluster, "receive", "declared", "--wait=0.1")).exit_code == 69
    cluster.start(0)
    await cluster.ready(0)
    [settings] = await rows(cluster, "configure", "declared")
    assert (settings["visibility_ms"], settings["max_length"]) == (5000, 9)
    assert await rows(cluster, "configure", "declared.fifo") == [
        {"queue": "declared.fifo", **fifo_settings}
    ]
    assert (await run(cluster, "receive", "declared", "--max=2", "--wait=1")).stdout == "2\n"


async def fail_all(cluster: Cluster, queue: str, dead: str, count: int, code: int = 3) -> None:
    """Send `count` messages, and let `work` turn them into dead letters."""
    await rows(cluster, "create", queue, "--max-deliveries=1", f"--dead-letter={dead}")
    await run(cluster, "send", queue, "--lines", text="".join(f"m{n}\n" for n in range(count)))
    worker = await spawn(
        cluster, "work", "--idle=0.1", queue, sys.executable, "-c", f"exit({code})"
    )
    await worker.communicate()

    async def is_empty() -> bool:
        return not await rows(cluster, "peek", queue, "--state=in_flight")

    await until(is_empty, "the messages have moved")


async def test_dead_letters_can_be_handled_one_by_one(cluster: Cluster) -> None:
    await fail_all(cluster, "single", "single.dead", 4)
    letters = await rows(cluster, "peek", "single.dead")
    assert {letter["nack_reason"] for letter in letters} == {"exit code 3"}
    for command in ("redrive", "purge"):
        for invalid_id in ("", ".", ".."):
            assert (await run(cluster, command, "single.dead", "--id", invalid_id)).exit_code == 2
        ids = [f"--id={letter['id']}" for letter in letters[:2]]
        result = await run(cluster, command, "single.dead", *ids)
        assert (result.exit_code, "one command for each ID" in result.output) == (2, True)
        result = await run(cluster, command, "single.dead", "--id", letters[0]["source_id"])
        assert (result.exit_code, "Message not found" in result.output) == (1, True)
    [purged] = await rows(cluster, "purge", "single.dead", "--id", letters[1]["id"])
    [by_id] = await rows(cluster, "redrive", "single", "--id", letters[3]["id"])
    [by_count] = await rows(cluster, "redrive", "single", "--max=1")
    assert purged["messages"] == by_id["moved"] == by_count["moved"] == 1
    assert await bodies(cluster, "single") == ["m3", "m0"]
    assert await bodies(cluster, "single.dead") == ["m2"]


async def test_redrive_warns_only_if_neither_queue_exists(cluster: Cluster) -> None:
    result = await run(cluster, "redrive", "mistyped")
    assert (result.exit_code, "no such queue: mistyped" in result.stderr) == (0, True)
    result = await run(cluster, "redrive", "mistyped", "--id", "b-1a2b3c4d000400-1-1604")
    assert (result.exit_code, "Message not found" in result.output) == (1, True)
    for created, name in (("healthy", "healthy"), ("forgotten.dead", "forgotten")):
        await rows(cluster, "create", created)
        assert (await rows(cluster, "redrive", name))[0]["moved"] == 0
        assert "warning" not in (await run(cluster, "redrive", name)).stderr


async def test_incomplete_redrive_fails(cluster: Cluster) -> None:
    await rows(cluster, "create", "buried")
    batch = {"queue": "buried.dead", "messages": [{"body": 0}] * 1000}
    async with cluster.client(0) as client:
        for _ in range(11):
            await client.post("/produce", batch)
    result = await run(cluster, "redrive", "buried", "--json")
    assert (result.exit_code, json.loads(result.stdout)["status"]) == (1, "incomplete")
    assert "too many other messages in buried.dead" in result.stderr
    await rows(cluster, "delete", "buried.dead", "--yes")


async def test_slow_redrive_ignores_the_letters_of_other_sources(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    await fail_all(cluster, "theirs", "shared", 1, code=143)
    await fail_all(cluster, "ours", "shared", 2)
    await rows(cluster, "configure", "ours", "--max-length=1")
    loop = asyncio.get_running_loop()

    async def make_room() -> None:
        async with cluster.client(0) as client:
            await put(client, "/queues/ours", {"max_length": None})

    def update_progress(moved: int, expected: int) -> None:
        asyncio.run_coroutine_threadsafe(make_room(), loop).result()

    monkeypatch.setattr(progress, "bar", lambda label: nullcontext(update_progress))
    monkeypatch.setattr("message_queue.client.administration.REDRIVE_STALL_S", DEADLINE_S)
    [row] = await rows(cluster, "redrive", "ours")
    assert (row["status"], row["moved"], row["remaining"]) == ("redriven", 2, 1)
    [letter] = await rows(cluster, "peek", "shared")
    assert letter["nack_reason"] == "exit code 143 (SIGTERM)"


async def test_inspection_shows_the_cause_and_prints_reasons_as_text(cluster: Cluster) -> None:
    await run(cluster, "create", "stuck", "--max-deliveries=1")
    await run(cluster, "send", "stuck", "--lines", text="job\n" * 12)
    assert "No consumer is receiving" in (await run(cluster, "queues", "stuck")).stdout
    assert "Showing 10 of 12 messages" in (await run(cluster, "peek", "stuck")).stderr
    async with cluster.client(0) as client:
        message = (await client.get("/consume?queue=stuck")).json
        lease = {"message_id": message["id"], "receipt": message["receipt"]}
        await client.post("/nack", {**lease, "reason": "bad\n\x1b[2Jinput"})
        await client.get("/consume?queue=stuck.dead&wait_ms=20000")
    _, row = (await run(cluster, "peek", "stuck.dead", "--state=in_flight")).stdout.splitlines()
    assert row.isprintable()
    assert "[2Jinput" in row


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        (["send", "twice", "job", "--header=a=1", "--header=a=2"], "'a' twice"),
        (["publish", "twice", "job", "--header=a=1", "--header=a=1"], "'a' twice"),
        (["send", "twice", "job", "--header==1"], "NAME=VALUE"),
        (["subscribe", "twice", "twice", '--filter={"a": [1], "a": [2]}'], "duplicate key 'a'"),
        (["redrive", "twice", "--id=b-1a2b3c4d000400-1-1604", "--max=2"], "--max"),
    ],
)
async def test_option_that_would_be_ignored_is_rejected(
    cluster: Cluster, arguments: list[str], reason: str
) -> None:
    result = await run(cluster, *arguments)
    assert (result.exit_code, reason in result.stderr) == (2, True)
    assert (await run(cluster, "queues", "twice")).exit_code == 1


@pytest.mark.parametrize(
    ("queue", "settings", "options", "exit_code"),
    [
        ("retried", [], [], 1),
        ("grouped", [], ["--group=g"], 1),
        ("exhausted", ["--max-deliveries=1"], [], 0),
    ],
)
async def test_idle_worker_fails_only_if_its_retries_are_pending(
    cluster: Cluster, queue: str, settings: list[str], options: list[str], exit_code: int
) -> None:
    await rows(cluster, "create", queue, *settings)
    await run(cluster, "send", queue, "scheduled", "--delay=3600")
    await run(cluster, "send", queue, "--lines", *options, text="good\nbad\n")
    job = (sys.executable, "-c", "exit(input() == 'bad')")
    worker = await spawn(cluster, "work", "--idle=0.5", "--retry=3000", queue, *job)
    _, errors = await worker.communicate()
    assert (worker.returncode, b"await a retry: 1." in errors) == (exit_code, bool(exit_code))


async def test_redrive_fails_unless_it_has_seen_the_end(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    await fail_all(cluster, "tight", "tight.dead", 5)
    await rows(cluster, "configure", "tight", "--max-length=2")
    assert (await rows(cluster, "redrive", "tight", "--max=2"))[0]["status"] == "redriven"
    monkeypatch.setattr("message_queue.client.administration.REDRIVE_STALL_S", 0.1)
    result = await run(cluster, "redrive", "tight")
    assert result.exit_code == 1
    assert "tight.dead: 3. The redrive continues" in result.stderr
