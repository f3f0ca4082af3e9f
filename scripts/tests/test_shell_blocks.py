"""The services' manuals, typed into bash as they stand there."""

import shutil
import sys

import pytest

from scripts.tests.reader import Reader, commands

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.skipif(sys.platform == "win32", reason="bash; Windows has blocks of its own"),
    pytest.mark.skipif(not (shutil.which("curl") and shutil.which("openssl")), reason="no tools"),
]


async def test_the_lock_managers_first_page(tmp_path):
    with Reader("lock", tmp_path) as reader:
        await reader.follow("distributed-lock-py/README.md")


async def test_the_queues_first_page_and_a_node_that_moves(tmp_path):
    with Reader("queue", tmp_path) as reader:
        await reader.follow("queue-py/README.md")
        assert await reader.nodes["nodeB"].terminate() == 0
        await reader.follow("queue-py/docs/operating.md", "One node moves")
        assert await reader.type("curl 127.0.0.1:9001/healthz") == '{"status":"alive"}'


async def test_the_caches_first_page_and_a_node_that_joins_and_leaves(tmp_path):
    with Reader("cache", tmp_path) as reader:
        await reader.follow("cache-py/README.md")
        await reader.follow("cache-py/docs/operating.md", "Add a node")
        await reader.settled("/members", 3)
        await reader.follow("cache-py/docs/operating.md", "Take a node out")
        await reader.settled("/members", 5)
        assert "Samarinda" in await reader.type("curl 127.0.0.1:8001/read?key=nama-kota")


async def test_the_secure_stores_first_page_its_keys_and_its_backups(tmp_path):
    with Reader("secure", tmp_path) as reader:
        page = commands("secure-app-py/README.md")
        for command, answer in sorted(page, key=lambda each: not each[0].startswith("openssl")):
            await reader.type(command, answer)  # one's own certificate comes before the nodes
        await reader.follow("secure-app-py/docs/http.md")
        reader.instead = {
            "$A": "https://127.0.0.1:8000",
            "node.crt": "server.crt",
            "--id a --data_dir data ": "--id nodeA ",
            " master.key": " data/nodeA/master.key",
            "/backups/": "",
        }
        await reader.follow("secure-app-py/docs/operating.md", "Changing keys")
        await reader.follow("secure-app-py/docs/operating.md", "Backup and restore")
