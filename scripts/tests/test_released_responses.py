"""Programs keep working: what the first release answered is answered today.

Fields may have been added and explanations (`detail`) may say more; status, error sentences, fields
and values stay. BETTER names the answers that were wrong.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from mesi_cache import __version__
from scripts.tests.released_requests import ANSWERS, play, requests, run_cluster
from scripts.tests.releases import MAIN
from scripts.tests.sandbox import ROOT

pytestmark = pytest.mark.cluster

BETTER = {
    ("lock", "GET /locks"): "locks come by name, so that a page can say where the next begins",
    ("lock", "GET /locks?consistency=stale"): "the same",
    ("secure", "GET /get?key=a/b If-None-Match"): "304, as HTTP says",
}
MOVING = {  # figures that every run has its own of
    "term",
    "commit_index",
    "last_index",
    "applied_index",
    "match_index",
    "next_index",
    "epoch",
    "messages",
    "seq",
    "peer_anchor_seq",  # of the audit log, which gets anchors as time passes
}


def differs(then: Any, now: Any, name: str = "") -> str:
    """What a program that knows `then` would miss in `now`; nothing if all is there."""
    match then, now:
        case dict(), dict():
            found = [differs(then[key], now.get(key), key) for key in then if key != "detail"]
        case list(), list() if len(then) == len(now):
            found = [differs(*pair, name) for pair in zip(then, now, strict=True)]
        case _:
            same = (
                then == now
                or (then == "0.1.0" and now == __version__)
                or then == f"<{type(now).__name__}>"
                or (type(then) is type(now) and (name in MOVING or name.endswith("_ms")))
                or (name in ("content-type", "allow") and str(now).startswith(then))
            )
            found = [] if same else [f"{name}: {then!r} is {now!r}"]
    return "; ".join(filter(None, found))


@pytest.mark.parametrize("service", MAIN)
async def test_the_first_releases_answers_are_given_today(service: str, tmp_path: Path) -> None:
    then = json.loads(ANSWERS.read_text(encoding="utf-8"))[service]
    async with run_cluster(service, ROOT / MAIN[service], tmp_path) as cluster:
        now = await play(service, cluster)
    missed = {}
    for (verb, path, body, headers), old, new in zip(requests(service), then, now, strict=True):
        asked = " ".join([verb, path, *headers])
        if (service, asked) not in BETTER and (what := differs(old, new)):
            missed[asked, body] = what
    assert not missed
