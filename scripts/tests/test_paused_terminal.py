"""The nodes of each service keep serving while their terminal is paused."""

import os

import pytest

from scripts.tests.released_states import STATES
from scripts.tests.releases import MAIN_FILES, main_file_of, service_cluster
from testkit.releases import LAST_VERSION

pytestmark = [pytest.mark.cluster, pytest.mark.full]


@pytest.mark.parametrize("service", MAIN_FILES)
async def test_cluster_starts_serves_and_stops_in_a_paused_terminal(service, tmp_path):
    termios = pytest.importorskip("termios")
    controller, terminal = os.openpty()
    cluster = service_cluster(service, main_file_of(service), tmp_path)
    with open(controller, "rb"), open(terminal, "wb"):  # noqa: ASYNC230 - these are open already
        termios.tcflow(terminal, termios.TCOOFF)
        cluster.prepare()
        try:
            for node in cluster.nodes:
                node.argv = ["sh", "-c", 'exec "$@" >"$0" 2>&1', os.ttyname(terminal), *node.argv]
            await cluster.start_all()
            state = STATES[service](LAST_VERSION)
            await state.write(cluster)
            await state.write_more(cluster)
            await state.check(cluster)
            assert set(await cluster.terminate_all()) == {0}
        finally:
            cluster.close()
