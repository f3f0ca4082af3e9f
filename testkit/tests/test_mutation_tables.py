"""A fast check that the mutation tables are up to date, without running the mutations."""

import pytest

from testkit import mutations

TABLES = sorted(mutations.ROOT.glob("*/tests/mutations.toml"))


@pytest.mark.parametrize("service", [table.parents[1].name for table in TABLES])
def test_every_planted_bug_fits_its_file_and_names_tests_that_exist(service: str) -> None:
    folder = mutations.ROOT / service
    for bug in mutations.load(folder):
        assert bug.new in mutations.mutated_source(bug, folder)
        for test in bug.catch:
            file, *names = test.partition("[")[0].split("::")
            assert (folder / file).exists(), bug.id
            assert all(name in (folder / file).read_text("utf-8") for name in names), bug.id
