"""A fast check that the mutation tables are up to date, without running the mutations."""

import pytest

from testkit import mutations

TABLES = sorted(mutations.ROOT.glob("*/tests/mutations.toml"))


@pytest.mark.parametrize("service", [table.parents[1].name for table in TABLES])
def test_mutations_apply_and_name_existing_tests(service: str) -> None:
    service_dir = mutations.ROOT / service
    for mutation in mutations.load(service_dir):
        assert mutation.new in mutations.mutated_source(mutation, service_dir)
        for test in mutation.catch:
            file, *names = test.partition("[")[0].split("::")
            assert (service_dir / file).exists(), mutation.id
            assert all(name in (service_dir / file).read_text("utf-8") for name in names), (
                mutation.id
            )


def test_samples_are_repeatable_and_reach_every_mutation():
    service = mutations.ROOT / "distributed-lock-py"
    assert mutations.sample_ids(service, 3, "a") == mutations.sample_ids(service, 3, "a")
    samples = [mutations.sample_ids(service, 20, str(seed)) for seed in range(40)]
    assert set().union(*samples) == {mutation.id for mutation in mutations.load(service)}
