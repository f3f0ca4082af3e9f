"""Send a fixed list of requests to a cluster, and record how the first release responds to them.

To record the responses again, run:

    PYTHONPATH=scripts python -m scripts.tests.released_requests

Recording runs every request on two fresh clusters. A value that differs between the two runs, such
as an ID or a timestamp, is replaced with the name of its type.
"""

import asyncio
import json
import re
import tempfile
from pathlib import Path
from typing import Any

from scripts.tests.releases import MAIN_FILES, extract_release, service_cluster
from testkit.cluster import Cluster, Reply
from testkit.releases import RELEASES

FIRST_RELEASE = RELEASES["0.1.0"]
REQUESTS_FILE = Path(__file__).with_name("fixtures") / "requests.txt"
RESPONSES_FILE = REQUESTS_FILE.with_name("first-release-responses.json")
# The response headers that clients depend on.
RECORDED_HEADERS = (
    "content-type",
    "allow",
    "etag",
    "retry-after",
    "www-authenticate",
    "x-read-from",
)


def load_requests(service: str) -> list[tuple[str, str, bytes | None, dict[str, str]]]:
    """Return the method, path, body and headers of each request for a service."""
    text = REQUESTS_FILE.read_text(encoding="utf-8")
    section = text.partition(f"[{service}]\n")[2].partition("\n\n")[0]
    requests = []
    for line in section.splitlines():
        request_line, *headers = line.split("\t")
        method, path, *rest = request_line.split(" ", 2)
        body = rest[0].encode() if rest else None
        requests.append((method, path, body, dict(header.split(": ", 1) for header in headers)))
    return requests


async def send_requests(service: str, cluster: Cluster) -> list[Any]:
    """Send all requests for a service, and return the status, headers and body of each response."""
    node_index = 0
    if service == "lock":
        async with cluster.client(0) as client:
            status = await client.get("/status")
        assert isinstance(status, Reply)
        node_index = cluster.urls.index(status.json["leader"])
    responses = []
    for method, path, body, headers in load_requests(service):
        async with cluster.client(node_index, headers) as client:
            reply = await client.request(method, path, body=body)
        assert isinstance(reply, Reply), (method, path, reply)
        content = re.sub(rb"127\.0\.0\.1:\d+", b"ADDRESS", reply.body)
        reply_headers = {
            name: reply.headers[name] for name in RECORDED_HEADERS if name in reply.headers
        }
        responses.append([reply.status, reply_headers, json.loads(content) if content else None])
    return responses


def mask_differences(first: Any, second: Any) -> Any:
    """Return `first` with every value that differs from `second` replaced with its type name."""
    if isinstance(first, dict) and isinstance(second, dict):
        return {key: mask_differences(first[key], second[key]) for key in first if key in second}
    if isinstance(first, list) and isinstance(second, list) and len(first) == len(second):
        return [mask_differences(*pair) for pair in zip(first, second, strict=True)]
    return first if first == second else f"<{type(first).__name__}>"


async def _record() -> None:
    sections = []
    for service in MAIN_FILES:
        runs = []
        for _ in range(2):
            with tempfile.TemporaryDirectory() as root:
                main_file = extract_release(FIRST_RELEASE, MAIN_FILES[service], Path(root))
                async with service_cluster(service, main_file, Path(root)) as cluster:
                    runs.append(await send_requests(service, cluster))
        # Write one response per line, so that diffs are readable.
        lines = ",\n".join(json.dumps(response) for response in mask_differences(*runs))
        sections.append(f'"{service}": [\n{lines}\n]')
    RESPONSES_FILE.write_text("{\n" + ",\n".join(sections) + "\n}\n", encoding="utf-8")


if __name__ == "__main__":
    asyncio.run(_record())
