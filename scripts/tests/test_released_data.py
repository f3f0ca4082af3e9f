"""The current code reads the data that clusters of earlier releases left behind after kill -9."""

import shutil

import pytest

from scripts.tests.released_data import CHECKS, fixture_path
from scripts.tests.releases import MAIN_FILES, service_cluster
from scripts.tests.sandbox import ROOT
from testkit.releases import RELEASES

pytestmark = [pytest.mark.cluster, pytest.mark.full]


@pytest.mark.parametrize("service", MAIN_FILES)
@pytest.mark.parametrize(
    "version", list(RELEASES)[1:]
)  # Each service tests its first format itself.
async def test_released_data_is_readable(service, version, tmp_path):
    shutil.unpack_archive(fixture_path(service, RELEASES[version]), tmp_path)
    async with service_cluster(service, ROOT / MAIN_FILES[service], tmp_path) as cluster:
        await CHECKS[service](cluster)
