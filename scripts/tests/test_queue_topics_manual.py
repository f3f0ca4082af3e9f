"""Run the examples on the queue's pages about topics and managing queues as they are written."""

import shutil
import sys

import pytest

from scripts.tests.manual_pages import code_blocks, python_program
from scripts.tests.session_runner import SessionRunner
from testkit.cluster import until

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
        output = await runner.run_examples("queue-py/docs/topics.md")
        assert output.split()[:4] == ["2", "order", "17", "paid"]
        printed = []
        program = python_program("queue-py/docs/topics.md")
        async with runner.background_program(program, print=printed.append):
            await until(lambda: printed)
        assert printed == [3]

        assert "hello" in await runner.run_examples("queue-py/docs/queues.md")
        [declarations, _] = [
            block.text
            for block in code_blocks("queue-py/docs/queues.md")
            if block.language == "json"
        ]
        (tmp_path / "declared.json").write_text(declarations, "utf-8")
        await runner.stop("nodeA")
        runner.restart("nodeA", f"--queues_file={tmp_path / 'declared.json'}")
        assert '"DelaySeconds":"5"' in await runner.run("curl 127.0.0.1:8000/queues/orders.fifo")
