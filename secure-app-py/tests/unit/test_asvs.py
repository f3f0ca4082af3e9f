"""The evidence for `docs/asvs.md`, the OWASP ASVS security checklist, is part of the test suite."""

import subprocess
import sys

import pytest

from store_support.asvs import SERVICE_DIR, read_evidence

pytestmark = pytest.mark.full


def test_each_requirement_has_tests_that_run_and_must_pass():
    selection = ["--collect-only", "-q", "-m", "asvs and not skip and not xfail"]
    output = subprocess.check_output(
        [sys.executable, "-m", "pytest", *selection, SERVICE_DIR / "tests"], text=True
    )
    selected = {line.partition("[")[0].rpartition("::")[2] for line in output.splitlines()}
    evidence = read_evidence()
    assert len(evidence) > 30
    for requirement, names in evidence:
        assert names, requirement
        assert names <= selected, requirement
