"""Run the examples on the queue's pages about HTTP, commands and Python as they are written."""

import ast
import asyncio
import json
import os
import shutil
import signal
import sys
import textwrap

import pytest

from message_queue import LeaseLost, QueueClient
from scripts.tests.manual_pages import code_blocks, python_program
from scripts.tests.releases import (
    client_environment,
    main_file_of,
    send,
    service_cluster,
    start_recipe,
)
from scripts.tests.session_runner import SessionRunner
from testkit.cluster import until, until_blocking

pytestmark = [
    pytest.mark.full,
    pytest.mark.cluster,
    pytest.mark.skipif(
        sys.platform == "win32" or not shutil.which("curl"), reason="requires bash and curl"
    ),
]


async def test_topics_and_queue_management(tmp_path):
    with SessionRunner("queue", tmp_path) as runner:
        await runner.run_examples("queue-py/README.md", "Run it")
        output = await runner.run_examples(
            "queue-py/docs/http.md", "Message queue: HTTP and commands"
        )
        assert output.split()[-1] == "cat.png"
        await runner.run_examples("queue-py/docs/http.md", "Send and receive over HTTP")

        output = await runner.run_examples(
            "queue-py/docs/http.md", "Publish to several queues with a topic"
        )
        assert output.split()[:4] == ["2", "order", "17", "paid"]
        printed = []
        program = python_program("queue-py/docs/python.md", "Publish to several queues")
        async with runner.background_program(program, print=printed.append):
            await until(lambda: printed)
        assert printed == [3]

        printed = []
        program = python_program("queue-py/docs/python.md", "Administer queues") + "print('done')"
        async with runner.background_program(program, print=lambda *row: printed.append(row)):
            await until(lambda: ("done",) in printed)
        assert ("emails", 1, 0) in printed
        assert printed[-2] == (1,)

        assert "hello" in await runner.run_examples(
            "queue-py/docs/http.md", "Configure, purge or delete a queue"
        )
        [declarations] = [
            block.text
            for block in code_blocks("queue-py/docs/http.md", "Declare queues and topics in a file")
        ]
        (tmp_path / "declared.json").write_text(declarations, "utf-8")
        await runner.stop("nodeA")
        runner.restart("nodeA", f"--queues_file={tmp_path / 'declared.json'}")
        assert '"DelaySeconds":"5"' in await runner.run("curl 127.0.0.1:8000/queues/orders.fifo")


async def test_message_options_in_python(tmp_path):
    examples = [
        python_program("queue-py/docs/python.md", "Delay, prioritize or expire a message"),
        python_program("queue-py/docs/python.md", "Keep messages in order"),
        python_program("queue-py/docs/python.md", "Avoid duplicates"),
    ]
    program = (
        "from message_queue import QueueClient\n"
        'async with QueueClient("127.0.0.1:8000") as q:\n'
        f"{textwrap.indent(''.join(examples), '    ')}"
        "print('done')"
    )
    with SessionRunner("queue", tmp_path) as runner:
        await runner.run_examples("queue-py/README.md", "Run it")
        await runner.wait_until_ready()
        printed = []
        async with runner.background_program(program, print=printed.append):
            await until(lambda: printed)

        async def consume_bodies(queue):
            output = await runner.run(f"curl -s '127.0.0.1:8000/consume?queue={queue}&max=10'")
            return [message["body"] for message in json.loads(output)["messages"]]

        assert await consume_bodies("reminders") == ["server down", "lunch is ready"]
        assert await consume_bodies("orders") == ["created"]
        assert await consume_bodies("invoices") == [{"order": 17}]


async def test_production_worker_retries_limits_and_stops(tmp_path):
    example = python_program("queue-py/docs/python.md", "Write a production worker")
    assert len(example.splitlines()) <= 20
    (tmp_path / "worker.py").write_text(example)
    for service in ("queue", "cache"):
        (tmp_path / service).mkdir()
    package_paths = [str(main_file_of(service).parent) for service in ("queue", "cache")]
    async with (
        service_cluster("queue", main_file_of("queue"), tmp_path / "queue") as queues,
        service_cluster("cache", main_file_of("cache"), tmp_path / "cache") as caches,
        QueueClient(queues.urls) as client,
    ):
        env = client_environment("queue", queues, None) | client_environment("cache", caches, None)
        env |= {"PYTHONPATH": os.pathsep.join(package_paths), "PYTHONUNBUFFERED": "1"}
        # One change of the minute admits 200 jobs.
        await client.produce_many("emails", [{"to": 7}, *({"to": str(n)} for n in range(250))])

        async def is_limited():
            stats = await client.queue("emails")
            return stats.delayed >= 50 and not stats.ready

        with start_recipe(tmp_path / "worker.py", cwd=tmp_path, env=env) as worker:
            await worker.wait_log("attempt 1 failed")
            await until(is_limited)
            assert await worker.terminate() == 0
        stats = await client.queue("emails")
    lines = (tmp_path / "recipe.log").read_text().splitlines()
    sent = [line for line in lines if line.startswith("sending to")]
    assert 98 <= len(set(sent)) == len(sent) <= 200
    assert (stats.in_flight, stats.ready + stats.delayed + stats.dead) == (0, 251 - len(sent))


GATED_JOB = """
import os, signal, sys, time
signal.signal(signal.SIGINT, signal.default_int_handler)

def resize(body):
    print("started", body)
    while body == "created" and sys.argv[1] == "first" and not os.path.exists("gate"):
        time.sleep(0.01)
    with open("writes", "a") as writes:
        print(sys.argv[1] if body == "probe" else body, file=writes)
"""


async def test_thread_example_keeps_a_group_in_order_at_ctrl_c(tmp_path):
    example = python_program("queue-py/docs/python.md", "Process messages in threads")
    worker, writes = tmp_path / "worker.py", tmp_path / "writes"
    steps = ["created", "paid", "shipped"]
    writes.touch()
    async with service_cluster("queue", main_file_of("queue"), tmp_path) as cluster:
        urls = ",".join(cluster.urls)
        worker.write_text(GATED_JOB + example.replace("127.0.0.1:8000,127.0.0.1:8001", urls))
        for body in steps:
            await send(cluster, 0, "/produce", {"queue": "jobs", "body": body, "group_id": "order"})
        options = {"cwd": tmp_path, "env": client_environment("queue", cluster, None)}

        async def is_second_working():
            await send(cluster, 0, "/produce", {"queue": "jobs", "body": "probe"})
            return "second" in writes.read_text()

        with start_recipe(worker, "first", **options) as first:
            await first.wait_log("started created")
            os.kill(first.pid, signal.SIGINT)
            with start_recipe(worker, "second", **options):
                await until(is_second_working)
                (tmp_path / "gate").touch()
                await first.wait()
                await until(lambda: "shipped" in writes.read_text(), "the group is done")
    assert [word for word in writes.read_text().split() if word in steps] == steps


async def test_long_job_example_stops_at_a_loss(tmp_path):
    example = python_program("queue-py/docs/python.md", "Run a long job")
    code = compile(example, "<manual>", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
    resized = []

    def resize(picture):
        resized.append(picture)
        cluster.pause(0)
        cluster.pause(1)
        until_blocking(lambda: message.lost, "the lease has run out")

    async with (
        service_cluster("queue", main_file_of("queue"), tmp_path) as cluster,
        QueueClient(cluster.urls) as client,
    ):
        await client.produce("albums", ["cat.png", "dog.png"])
        message = await anext(client.consume("albums", visibility=2))
        with pytest.raises(LeaseLost):
            await eval(code, {"message": message, "resize": resize})  # noqa: S307 - our manual
        cluster.resume(0)
        cluster.resume(1)
        async with await anext(client.consume("albums")) as redelivered:
            assert redelivered.id == message.id
    assert resized == ["cat.png"]


async def test_overlap_example_drains_a_queue(tmp_path):
    example = python_program("queue-py/docs/python.md", "Speed up a worker with short jobs")
    code = compile(example, "<manual>", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
    resized = []

    async with (
        service_cluster("queue", main_file_of("queue"), tmp_path) as cluster,
        QueueClient(cluster.urls) as client,
    ):
        await client.produce_many("jobs", range(100))
        names = {"q": client, "resize": resized.append}
        worker = asyncio.create_task(eval(code, names))  # noqa: S307 - our manual
        await until(lambda: len(resized) == 100, "all jobs have run")
        await client.close()
        await worker
        stats = await send(cluster, 0, "/queues/jobs")
    assert resized == list(range(100))
    assert (stats["ready"], stats["in_flight"]) == (0, 0)
