"""Run the queue's backup commands as the manuals write them."""

import shutil
import sys

import pytest

from scripts.tests.manual_pages import shell_lines
from scripts.tests.session_runner import SessionRunner

pytestmark = [
    pytest.mark.full,
    pytest.mark.cluster,
    pytest.mark.skipif(
        sys.platform == "win32" or not shutil.which("curl"), reason="requires bash and curl"
    ),
]


async def test_backup_and_restore(tmp_path):
    _lock, back_up, *_store = shell_lines("docs/backups.md", "Back up")
    _lock, load, _store = shell_lines("docs/backups.md", "Restore")
    with SessionRunner("queue", tmp_path) as runner:
        await runner.run_examples("queue-py/README.md", "Run it")
        await runner.run("""curl -d '{"queue":"saved","body":"a"}' 127.0.0.1:8000/produce""")
        await runner.run("""curl -d '{"queue":"refunds","body":"b"}' 127.0.0.1:8000/produce""")
        assert "Saved" in await runner.run(back_up)
        await runner.run("curl -X DELETE 127.0.0.1:8000/queues/refunds")
        output = await runner.run_examples("docs/backups.md", "Restore single queues")
        assert "Restored 1 message, 1 queue and 0 topics." in output
        await runner.run("curl -X DELETE 127.0.0.1:8000/queues/refunds 127.0.0.1:8000/queues/saved")
        assert "Restored" in await runner.run(load)
        await runner.run("curl -X DELETE 127.0.0.1:8000/queues/refunds")
        await runner.poll("curl 127.0.0.1:8000/queues/saved/peek", '"body":"a"')
        await runner.run_examples("docs/backups.md", "Compress or encrypt a backup")
        await runner.run("curl -X DELETE 127.0.0.1:8000/queues/saved")
        restore = "gzip -dc queues.jsonl.gz | message-queue restore - --url 127.0.0.1:8000"
        assert "Restored 1 message" in await runner.run(restore)
