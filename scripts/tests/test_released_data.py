"""The current code reads the data that clusters of the last release left behind after kill -9."""

import tarfile

import pytest

from scripts.tests.released_data import CHECKS, fixture_path
from scripts.tests.releases import LAST_RELEASE, MAIN_FILES, service_cluster
from scripts.tests.sandbox import ROOT

pytestmark = [pytest.mark.cluster, pytest.mark.full]


@pytest.mark.parametrize("service", MAIN_FILES)
async def test_data_from_last_release_is_readable(service, tmp_path):
    with tarfile.open(fixture_path(service, LAST_RELEASE)) as archive:
        archive.extractall(tmp_path, filter="data")
    async with service_cluster(service, ROOT / MAIN_FILES[service], tmp_path) as cluster:
        await CHECKS[service](cluster)
