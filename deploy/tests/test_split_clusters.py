"""`status` reports nodes that have formed separate clusters."""

from contextlib import ExitStack, closing
from dataclasses import replace
from pkgutil import resolve_name

import pytest
from click.testing import CliRunner

from testkit.cluster import until_blocking
from testkit.fixtures.clusters import LiveCluster
from testkit.fixtures.services import LAYOUTS

pytestmark = [pytest.mark.full, pytest.mark.cluster]


@pytest.mark.usefixtures("long_timeouts")
@pytest.mark.parametrize("service", LAYOUTS)
def test_status_fails_for_nodes_of_two_clusters(service, tmp_path):
    layout = replace(LAYOUTS[service], nodes=LAYOUTS[service].nodes[:1])
    main = resolve_name(f"{layout.package}.cli.main:main")

    def status(*urls):
        return CliRunner().invoke(main, ["status", "--url", ",".join(urls)])

    with ExitStack() as stack:
        urls = []
        for name in "ab":
            (tmp_path / name).mkdir()
            cluster = stack.enter_context(closing(LiveCluster(layout, tmp_path / name)))
            cluster.begin()
            urls.append(cluster.url)
        until_blocking(lambda: "different clusters" in status(*urls).output, "two cluster IDs")
        result = status(*urls)
        assert result.exit_code == 1
        assert all(f" has {url}" in result.stderr for url in urls)
        assert status(urls[0], urls[0].replace("127.0.0.1", "localhost")).exit_code == 0
