"""The nodes of every service report access files that stay different, but not their layout."""

import asyncio
import json
import os
import sys

import pytest

from scripts.tests.releases import MAIN_FILES, send, service_cluster
from scripts.tests.sandbox import ROOT
from testkit.cluster import until

pytestmark = [pytest.mark.cluster, pytest.mark.full]

RULES = [{"pattern": "a/*", "verbs": ["read", "list"]}, {"pattern": "b", "verbs": ["read"]}]


async def check_service(service, root):
    permission = {"roles": ["app"]} if service == "secure" else {"right": "read"}
    tokens = [{"name": name, "sha256": name * 64, **permission} for name in "ab"]
    kinds = ("tokens", "policies") if service == "secure" else ("tokens",)

    def write_files(index, tokens, rules, **layout):
        (root / f"tokens{index}").write_text(json.dumps(tokens, **layout))
        (root / f"policies{index}").write_text(json.dumps({"app": rules}, **layout))

    async def has_warnings(counts):
        for index, count in enumerate(counts):
            warnings = (await send(cluster, index, "/readyz")).get("warnings", [])
            if any(sum(f"--{kind}_file" in text for text in warnings) != count for kind in kinds):
                return False
        return True

    def flags(view):
        return [f"--{kind}_file={kind}{view.index}" for kind in kinds]

    root.mkdir()
    for index in range(3):
        write_files(index, tokens, RULES)
    async with service_cluster(service, ROOT / MAIN_FILES[service], root, flags=flags) as cluster:
        peer_count = cluster.size - 1
        write_files(0, tokens[:1], RULES[:1])
        await until(lambda: has_warnings([peer_count, *[1] * peer_count]), f"{service}'s warnings")
        if service == "secure":
            assert (await run_doctor(cluster)).count("differs") == 2
        respelled = [{**token, "sha256": token["sha256"].upper()} for token in reversed(tokens)]
        write_files(0, respelled, RULES[::-1], indent=2, sort_keys=True)
        await until(lambda: has_warnings([0] * cluster.size), f"the end of {service}'s warnings")


async def run_doctor(cluster):
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, ROOT / MAIN_FILES["secure"], "doctor", "--only=tokens"),
        *(f"--data_dir={cluster.views[0].data_dir}", "--tokens_file=tokens0"),
        f"--url={cluster.url(0)}",
        cwd=cluster.root,
        env={**os.environ, "SECURE_STORE_TOKEN": "any"},
        stdout=asyncio.subprocess.PIPE,
    )
    output, _ = await process.communicate()
    assert process.returncode == 1
    return output.decode()


async def test_difference_is_reported_until_it_is_corrected(tmp_path):
    async with asyncio.TaskGroup() as group:  # The clusters mostly wait.
        for service in MAIN_FILES:
            group.create_task(check_service(service, tmp_path / service))
