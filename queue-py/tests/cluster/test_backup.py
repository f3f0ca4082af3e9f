"""Tests of `message-queue backup` and `restore` against real clusters."""

import asyncio
import re
import shutil
import sys
from itertools import count
from pathlib import Path
from typing import Any
from urllib.parse import quote

import msgspec
import pytest

from message_queue.core.placement.ring import partition_of
from queue_support.nodes import MAIN, owner_of, queue_cluster
from testkit.cluster import Cluster, HttpClient, Reply, until

pytestmark = [pytest.mark.cluster, pytest.mark.full]

FIXTURES = Path(__file__).parents[1] / "fixtures"
SPACED_BODY = b'{\n "n": 1e999, "text": "\xd1\x8f"}'


async def run_command(cluster: Cluster, *arguments: object) -> tuple[int | None, str]:
    """Run `message-queue` against a cluster, and return its exit code and output."""
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        *("-m", "message_queue", *map(str, arguments), "--url", cluster.url(0)),
        cwd=MAIN.parent,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    output, _ = await process.communicate()
    return process.returncode, output.decode()


async def call(client: HttpClient, method: str, path: str, body: object = None) -> Reply:
    text = None if body is None else msgspec.json.encode(body)
    reply = await client.request(method, path, body=text)
    assert isinstance(reply, Reply), reply
    assert reply.status < 300, reply
    return reply


async def produce(client: HttpClient, queue: str, body: object, **fields: object) -> None:
    await call(client, "POST", "/produce", {"queue": queue, "body": body, **fields})


async def consume(client: HttpClient, queue: str, query: str = "") -> list[dict[str, Any]]:
    reply = await call(client, "GET", f"/consume?queue={queue}&max=1000{query}")
    return reply.json["messages"] if reply.status == 200 else []


async def ack(client: HttpClient, *messages: dict[str, Any]) -> None:
    ids, receipts = ([message[field] for message in messages] for field in ("id", "receipt"))
    await call(client, "POST", "/ack", {"message_ids": ids, "receipts": receipts})


async def fill(client: HttpClient) -> None:
    """Store one of everything that a backup must preserve. The fixtures hold the same data."""
    await call(client, "PUT", "/queues/jobs", {"max_deliveries": 1, "visibility_ms": 60_000})
    await produce(client, "jobs", "poison", group_id="p")
    [poison] = await consume(client, "jobs")
    await call(client, "POST", "/nack", {"message_id": poison["id"], "receipt": poison["receipt"]})
    assert await consume(client, "jobs.dead", "&wait_ms=10000&visibility_ms=0")
    messages = [{"body": n, "group_id": "g", "dedupe_id": f"d{n}"} for n in (1, 2)]
    await call(client, "POST", "/produce", {"queue": "jobs", "messages": messages})
    await produce(client, "jobs", "urgent", priority=9, headers={"k": "v"})
    await call(client, "PUT", "/queues/small", {"max_length": 1})
    await call(client, "PUT", "/topics/news/subscriptions/small", {"filter": {"k": "v"}})
    for body in ("first", "pending"):
        await call(
            client, "POST", "/publish", {"topic": "news", "body": body, "headers": {"k": "v"}}
        )


async def check_filled(client: HttpClient) -> None:
    urgent, first = await consume(client, "jobs")
    assert (urgent["body"], urgent["headers"]) == ("urgent", {"k": "v"})
    assert (first["body"], first["group_id"]) == (1, "g")
    await ack(client, first)
    assert [message["body"] for message in await consume(client, "jobs")] == [2]
    assert (await call(client, "GET", "/queues/jobs")).json["settings"]["max_deliveries"] == 1
    assert (await call(client, "POST", "/queues/jobs/redrive")).json["messages"] == 1
    [poison] = await consume(client, "jobs")
    assert (poison["body"], poison["group_id"]) == ("poison", "p")
    [subscription] = (await call(client, "GET", "/topics/news")).json["subscriptions"]
    assert (subscription["queue"], subscription["filter"]) == ("small", {"k": "v"})
    received: list[tuple[str, str]] = []
    while len(received) < 2:
        messages = await consume(client, "small", "&wait_ms=10000")
        received += [(message["topic"], message["body"]) for message in messages]
        await ack(client, *messages)
    assert received == [("news", "first"), ("news", "pending")]


async def test_backup_is_restored_into_a_cluster_of_another_size(tmp_path: Path) -> None:
    file = tmp_path / "queues.backup"
    for name in ("old", "new"):
        (tmp_path / name).mkdir()
    async with queue_cluster(tmp_path / "old") as cluster, cluster.client(0) as client:
        await fill(client)
        for queue in "abcdef":  # These would be cycles if the first queue had default settings.
            await call(client, "PUT", f"/queues/{queue}", {"dead_letter": None})
            await call(client, "PUT", f"/queues/{queue}.dead", {"dead_letter": queue})
        await produce(client, "raw", msgspec.Raw(SPACED_BODY))
        await produce(client, "later", 1, delay_ms=3_600_000)
        for first in (0, 1000):
            messages = [{"body": n} for n in range(first, first + 1000)]
            await call(client, "POST", "/produce", {"queue": "deep", "messages": messages})
        leased, *_ = await consume(client, "deep")
        code, output = await run_command(cluster, "backup", file)
        assert (code, "2,008 messages" in output) == (0, True), output
        assert (await run_command(cluster, "backup", file))[0] == 1
    async with queue_cluster(tmp_path / "new", size=1) as cluster, cluster.client(0) as client:
        code, output = await run_command(cluster, "restore", file)
        assert code == 0, output
        number = int(re.findall(r"--resume (\d+)", output)[0])
        # Resuming stores nothing twice, and needs the right number and file.
        for path, run, expected_code in (
            (file, number, 0),
            (file, number + 1, 1),
            (FIXTURES / "backup_version_1.jsonl", number, 1),
        ):
            code, output = await run_command(cluster, "restore", path, "--resume", run)
            assert code == expected_code, output
        code, output = await run_command(cluster, "restore", file)
        assert (code, "--merge" in output) == (1, True), output
        await check_filled(client)
        deep = await consume(client, "deep") + await consume(client, "deep")
        assert [message["body"] for message in deep] == list(range(2000))
        assert deep[0]["enqueued_at"] == leased["enqueued_at"]
        assert await consume(client, "deep") == []
        assert (await call(client, "GET", "/queues/later")).json["delayed"] == 1
        assert SPACED_BODY in (await call(client, "GET", "/consume?queue=raw")).body


async def test_backup_keeps_the_reason_of_a_dead_letter(tmp_path: Path) -> None:
    file = tmp_path / "queues.backup"
    for name in ("old", "new"):
        (tmp_path / name).mkdir()
    async with queue_cluster(tmp_path / "old", size=1) as cluster, cluster.client(0) as client:
        await call(client, "PUT", "/queues/jobs", {"max_deliveries": 1})
        await produce(client, "jobs", 1)
        [message] = await consume(client, "jobs")
        nack = {"message_id": message["id"], "receipt": message["receipt"], "reason": "é"}
        await call(client, "POST", "/nack", nack)
        assert await consume(client, "jobs.dead", "&wait_ms=10000&visibility_ms=0")
        code, output = await run_command(cluster, "backup", file)
        assert code == 0, output
    async with queue_cluster(tmp_path / "new", size=1) as cluster, cluster.client(0) as client:
        code, output = await run_command(cluster, "restore", file)
        assert code == 0, output
        [letter] = await consume(client, "jobs.dead")
        assert letter["nack_reason"] == "é"


async def test_backup_finds_a_message_that_moves_while_an_owner_fails(tmp_path: Path) -> None:
    def queue_in(partition: int) -> str:
        return next(name for n in count() if partition_of(name := f"q{n}") == partition)

    dead, filler, source = queue_in(0), queue_in(1), queue_in(63)
    async with queue_cluster(tmp_path) as cluster:
        victim = await owner_of(cluster, filler)
        async with cluster.client((victim + 1) % 3) as client:
            await call(
                client, "PUT", f"/queues/{source}", {"max_deliveries": 1, "dead_letter": dead}
            )
            await produce(client, source, "moves")
            for n in range(8):
                await produce(client, filler, f"{n}" + "x" * 300_000)
            page = (await call(client, "GET", "/admin/backup")).json
            records = page["records"]
            await consume(client, source, "&visibility_ms=0")
            assert await consume(client, dead, "&wait_ms=10000")
            cluster.kill(victim)

            async def read_page() -> bool:
                nonlocal page
                reply = await client.get(f"/admin/backup?after={quote(page['next'])}")
                if isinstance(reply, Reply) and reply.status == 200:
                    page = reply.json
                    records.extend(page["records"])
                return "next" not in page

            await until(read_page, "the backup is complete")
    found = [(record["queue"], record["body"][1]) for record in records if "body" in record]
    assert found[:8] == [(filler, str(n)) for n in range(8)]
    assert (dead, "m") in found


async def test_restore_rejects_invalid_input_and_opens_the_first_format(tmp_path: Path) -> None:
    original = (FIXTURES / "backup_version_1.jsonl").read_bytes()
    file = tmp_path / "file"
    async with queue_cluster(tmp_path, size=1) as cluster, cluster.client(0) as client:
        for content, reason in (
            (b"", "not a file from"),
            (original.rpartition(b'{"type":"end"')[0], "incomplete"),
            (original.replace(b"urgent", b"URGENT"), "checksum"),
            (original[:-20], "damaged"),
        ):
            file.write_bytes(content)
            code, output = await run_command(cluster, "restore", file)
            assert (code, reason in output) == (1, True), output
        for fields in (
            {"body": "{"},
            {"queue": "\0news"},
            {"origin": '{"id":"x"}'},
            {"headers": "1"},
        ):
            record = {"type": "message", "queue": "q", "body": "1", **fields}
            reply = await client.post(
                "/admin/restore", {"run": 1, "offset": 0, "records": [record]}
            )
            assert isinstance(reply, Reply)
            assert reply.status == 400
        assert (await call(client, "GET", "/queues")).json["queues"] == []
        file.write_bytes(b"\xef\xbb\xbf" + original.replace(b"\n", b"\r\n"))
        code, output = await run_command(cluster, "restore", file)
        assert code == 0, output
        await check_filled(client)


async def list_bodies(client: HttpClient) -> dict[str, list[object]]:
    """Return the bodies of the ready messages in each queue."""
    names = [row["queue"] for row in (await call(client, "GET", "/queues")).json["queues"]]
    pages = {name: await call(client, "GET", f"/queues/{name}/peek?max=1000") for name in names}
    return {name: [each["body"] for each in page.json["messages"]] for name, page in pages.items()}


async def test_restore_of_one_queue_leaves_the_others_alone(tmp_path: Path) -> None:
    file = tmp_path / "queues.backup"
    async with queue_cluster(tmp_path, size=1) as cluster, cluster.client(0) as client:
        for queue in ("refunds", "emails", "letters"):
            await call(client, "PUT", f"/queues/{queue}", {"max_length": 5})
            await produce(client, queue, queue)
        assert (await run_command(cluster, "backup", file))[0] == 0
        await ack(client, *await consume(client, "emails"))
        await call(client, "PUT", "/queues/emails", {"max_length": 9})
        await call(client, "DELETE", "/queues/refunds")
        damaged = tmp_path / "damaged"
        damaged.write_bytes(file.read_bytes().replace(b"letters", b"LETTERS"))
        for arguments, reason in (
            ([damaged], "checksum"),
            ([file, "--queue=refund"], "no queue 'refund'"),
            ([file, "--queue=letters"], "letters already holds"),
        ):
            code, output = await run_command(cluster, "restore", "--queue=refunds", *arguments)
            assert (code, reason in output) == (1, True), output
        assert await list_bodies(client) == {"emails": [], "letters": ["letters"]}

        code, output = await run_command(cluster, "restore", "--queue=refunds", file)
        assert (code, "Restored 1 message, 1 queue and 0 topics." in output) == (0, True), output
        resume = f"--resume={re.findall(r'--resume (\d+)', output)[0]}"
        for queues, expected_code in (
            (["refunds", "refunds"], 0),
            (["refunds", "emails"], 1),
            ([], 1),
        ):
            options = [f"--queue={queue}" for queue in queues]
            code, output = await run_command(cluster, "restore", file, resume, *options)
            assert code == expected_code, output
        assert (await run_command(cluster, "restore", "--merge", "--queue=letters", file))[0] == 0
        rows = (await call(client, "GET", "/queues")).json["queues"]
        assert [(row["queue"], row["ready"], row["settings"]["max_length"]) for row in rows] == [
            ("emails", 0, 9),
            ("letters", 2, 5),
            ("refunds", 1, 5),
        ]


async def test_selected_queues_get_their_pending_copies_and_reasons(tmp_path: Path) -> None:
    first_format = FIXTURES / "backup_version_1.jsonl"
    async with queue_cluster(tmp_path, size=1) as cluster, cluster.client(0) as client:
        assert (await run_command(cluster, "restore", first_format, "--queue=news"))[0] == 1
        code, output = await run_command(
            cluster, "restore", first_format, "--queue=small", "--queue=jobs"
        )
        assert (code, "Restored 5 messages, 2 queues and 0 topics." in output) == (0, True), output
        assert await list_bodies(client) == {
            "jobs": ["urgent", 1, 2],
            "small": ["first", "pending"],
        }
        # A reason is stored under its message's index among all messages of the file.
        reasons = FIXTURES / "backup_nack_reasons.jsonl"
        assert (await run_command(cluster, "restore", reasons, "--queue=s.dead"))[0] == 0
        letters = await consume(client, "s.dead")
        assert [letter.get("nack_reason") for letter in letters] == ["why", None, "é\n"]
        assert (await call(client, "GET", "/topics")).json["topics"] == []


async def test_fractions_in_a_filter_stay_numbers(tmp_path: Path) -> None:
    """The fixture has the same filter from release 0.8.0, which wrote its fractions as strings."""
    file = tmp_path / "queues.backup"
    comparisons = {"n": [{"numeric": [">", 1e-7, "<=", 19.9]}], "numeric": ["1.5"]}
    async with queue_cluster(tmp_path, size=1) as cluster, cluster.client(0) as client:
        body = {"filter": comparisons | {"price": [1.5]}}
        await call(client, "PUT", "/topics/events/subscriptions/jobs", body)
        assert (await run_command(cluster, "backup", file))[0] == 0
        for path, price in ((FIXTURES / "backup_quoted_fractions.jsonl", "1.5"), (file, 1.5)):
            code, output = await run_command(cluster, "restore", path)
            assert code == 0, output
            [subscription] = (await call(client, "GET", "/topics/events")).json["subscriptions"]
            assert subscription["filter"] == comparisons | {"price": [price]}


async def pipe_command(cluster: Cluster, data: bytes, *arguments: str) -> tuple[int | None, bytes]:
    """Run `message-queue` with `data` as its input, and return its exit code and stdout."""
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        *("-m", "message_queue", *arguments, "--url", cluster.url(0)),
        cwd=MAIN.parent,
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
    )
    output, _ = await process.communicate(data)
    return process.returncode, output


async def test_backup_and_restore_work_through_pipes(tmp_path: Path) -> None:
    for name in ("old", "new"):
        (tmp_path / name).mkdir()
    async with queue_cluster(tmp_path / "old", size=1) as cluster, cluster.client(0) as client:
        await fill(client)
        code, data = await pipe_command(cluster, b"", "backup", "-")
        assert code == 0
    async with queue_cluster(tmp_path / "new", size=1) as cluster, cluster.client(0) as client:
        assert (await pipe_command(cluster, data[:-100], "restore", "-"))[0] == 1
        assert (await call(client, "GET", "/queues")).json["queues"] == []
        source = "-" if sys.platform == "win32" else "/dev/stdin"
        assert (await pipe_command(cluster, data, "restore", source))[0] == 0
        await check_filled(client)


async def test_data_directory_with_pending_fifo_copies_opens(tmp_path: Path) -> None:
    """The fixture is one node after SIGKILL. `ids.json` holds the results of two SNS publishes.

    Their subscriber has a `max_length` of 1, so the second message is still in the topic's log.
    """
    shutil.unpack_archive(FIXTURES / "format_publication_ids.tar.xz", tmp_path)
    async with queue_cluster(tmp_path, size=1) as cluster, cluster.client(0) as client:
        for message_id in msgspec.json.decode((tmp_path / "ids.json").read_bytes()):
            [message] = await consume(client, "orders.fifo", "&wait_ms=10000")
            assert msgspec.json.decode(message["body"])["MessageId"] == message_id
            await ack(client, message)


async def test_data_directory_with_topics_and_tags_opens(tmp_path: Path) -> None:
    """The fixture is one node after `fill` and SIGKILL. `ids.json` holds two of its IDs."""
    shutil.unpack_archive(FIXTURES / "format_topics.tar.xz", tmp_path)
    ids = msgspec.json.decode((tmp_path / "ids.json").read_bytes())
    async with queue_cluster(tmp_path, size=1) as cluster, cluster.client(0) as client:
        repeat = await call(
            client, "POST", "/produce", {"queue": "jobs", "body": 1, "dedupe_id": "d1"}
        )
        assert repeat.json["id"] == ids["first"]
        late_ack = await client.post("/ack", {"message_id": ids["poison"]})
        assert isinstance(late_ack, Reply)
        assert late_ack.status == 409
        await check_filled(client)


async def test_data_directory_with_body_filters_opens(tmp_path: Path) -> None:
    """The fixture is one node after SIGKILL, with a topic and two queues from the SNS API."""
    shutil.unpack_archive(FIXTURES / "format_body_filters.tar.xz", tmp_path)
    messages = [
        {"body": {"client": {"ip": "11.0.0.1"}}, "headers": {"file": "cat.png"}},
        {"body": {"client": {"ip": "10.0.0.1"}}, "headers": {"file": "cat.gif"}},
    ]
    async with queue_cluster(tmp_path, size=1) as cluster, cluster.client(0) as client:
        topic = (await call(client, "GET", "/topics/events")).json
        assert topic["attributes"]["ignored.KmsMasterKeyId"] == "alias/key"
        reply = await call(client, "POST", "/publish", {"topic": "events", "messages": messages})
        assert reply.json["copies"] == 2
        for queue, message in zip(("by-header", "by-body"), messages, strict=True):
            [copy] = await consume(client, queue, "&wait_ms=10000")
            assert copy["body"] == message["body"]


async def test_data_directory_with_deferred_matches_opens(tmp_path: Path) -> None:
    """The fixture is one node after SIGKILL, whose topic holds the messages 0 to 3.

    The full queue `odd` has a filter whose matches are deferred. The queue `deleted` was deleted.
    """
    shutil.unpack_archive(FIXTURES / "format_deferred_matches.tar.xz", tmp_path)
    async with queue_cluster(tmp_path, size=1) as cluster, cluster.client(0) as client:
        for number in (-1, 1, 3):
            [message] = await consume(client, "odd", "&wait_ms=10000")
            assert message["body"]["n"] == number
            await ack(client, message)
        assert await consume(client, "deleted") == []
