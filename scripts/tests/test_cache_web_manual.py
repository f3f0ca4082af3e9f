"""Run the examples of the cache's pages on web frameworks and on HTTP and commands."""

import os
import re
import shlex
import shutil
import subprocess
import sys

import pytest

from scripts.tests.manual_pages import code_blocks
from scripts.tests.sandbox import ROOT
from scripts.tests.session_runner import SessionRunner
from testkit.cluster import free_port

pytestmark = [pytest.mark.full, pytest.mark.cluster]

DEFINE_COMMAND = f"""
mesi-cache() {{ PYTHONPATH={shlex.quote(str(ROOT / "cache-py"))} python -m mesi_cache "$@"; }}
"""
USE_DJANGO = """
import asyncio, decimal
from django.conf import settings
CACHES["cluster"] = CLIENT
settings.configure(SECRET_KEY="secret", CACHES=CACHES)
from django.core.cache import cache, caches
cluster, price = caches["cluster"], decimal.Decimal("1.50")
cache.set_many({"user:7:price": price, "user:8:price": price, "page": "small"})
assert cluster.get("user:7:price") == price
assert cluster.delete_prefix("user:7:") == 1
assert cache.get_many(["user:7:price", "user:8:price"]) == {"user:8:price": price}
assert asyncio.run(cache.aincr("user:8:price")) == price + 1
for backend in (cache, cluster):  # An oversized value must not leave the old one behind.
    assert backend.set_many({"page": "small"}) == []
    assert backend.set_many({"page": "x" * (2 << 20), "other": 1}) == ["page"]
    assert backend.get_many(["page", "other"]) == {"other": 1}
from mesi_cache.blocking import CacheClient
CacheClient(CACHES["default"]["LOCATION"]).set("django::1:page", b"unsigned")
assert cache.get("page", "miss") == cluster.get("page", "miss") == "miss"
from mesi_cache.django import ClientCache
options = {"miss_on_outage": True, "ignore_write_errors": True}
unreachable = ClientCache(UNUSED_ADDRESS, {"OPTIONS": options})
assert unreachable.get_or_set("page", "computed") == "computed"
"""
START_NODES = """
from mesi_cache.blocking import CacheNode
node = CacheNode(app.config["CACHE_MESI_LOCATION"].split(","), data_dir="/var/lib/shop/cache")
node.set("started", True)
"""
USE_FLASK = """
assert [app.test_client().get("/square/3").json for _ in range(2)] == [{"square": 9}] * 2
assert cache.get("view//square/3") == {"square": 9}
calls = []

@cache.memoize()
def load(number):
    calls.append(number)
    return {number}

assert [load(1), load(1), cache.delete_memoized(load), load(1)] == [{1}, {1}, None, {1}]
assert calls == [1, 1]
assert cache.set("forever", 1, timeout=0) and cache.cache.dec("forever") == 0
assert cache.delete_many("forever") == ["forever"] and not cache.has("forever")
"""


@pytest.mark.parametrize(
    ("framework", "usage"), [("Django", USE_DJANGO), ("Flask", USE_FLASK)], ids=["django", "flask"]
)
def test_framework_example(tmp_path, framework, usage):
    pytest.importorskip("django" if framework == "Django" else "flask_caching")
    blocks = code_blocks("cache-py/docs/web-frameworks.md")
    examples = {block.heading: block.text for block in blocks}
    # The embedded nodes are also the cluster that the example's client connects to.
    glue = 'CLIENT = CACHES["default"]' if framework == "Django" else START_NODES
    embedded = examples["Run without a separate cluster"]
    source = "\n".join([examples[f"Set up {framework}"], glue, embedded])
    ports = [free_port() for _ in range(3)]
    source = re.sub(r":[89]00(\d)", lambda match: f":{ports[int(match[1])]}", source)
    source = source.replace('"/var/lib/shop/cache"', repr(str(tmp_path)))
    usage = usage.replace("UNUSED_ADDRESS", f'"127.0.0.1:{free_port()}"')
    result = subprocess.run(
        [sys.executable, "-c", source + usage],
        env={**os.environ, "PYTHONPATH": str(ROOT / "cache-py"), "FLASK_SECRET_KEY": "secret"},
        capture_output=True,
        text=True,
        timeout=90,
        check=False,
    )
    assert result.returncode == 0, result.stderr


@pytest.mark.skipif(sys.platform == "win32" or not shutil.which("curl"), reason="requires curl")
async def test_http_and_command_examples(tmp_path):
    with SessionRunner("cache", tmp_path) as runner:
        await runner.run_examples("cache-py/README.md", "Run it")
        for port in (8000, 8001, 8002):
            await runner.poll(f"curl 127.0.0.1:{port}/members", '"backups":{"state":"in_sync"')
        await runner.run_examples("cache-py/docs/http.md", "Write, read and delete a value")
        await runner.run("curl 127.0.0.1:8000/read?key=city", '{"error":"Key not found"}')
        await runner.run_examples(
            "cache-py/docs/http.md", "Store binary values and delete by prefix"
        )
        with (tmp_path / ".profile").open("a") as profile:
            profile.write(DEFINE_COMMAND)
        await runner.run("export MESI_CACHE_URL=127.0.0.1:8000")  # The runner replaces the port.
        output = await runner.run_examples("cache-py/docs/http.md", "Use the command line")
        assert output.split() == ["Balikpapan", "0"]  # `clear` finds no key left.
