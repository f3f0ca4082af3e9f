"""A sample of the matrix of damaged files. `DISK_MATRIX=all` runs every case."""

from pathlib import Path

import pytest

from store_support.disk_matrix import DATABASE_FILES, Case, Order, Target, list_cases, run_case
from testkit.damage import Damage, sample_matrix

pytestmark = [pytest.mark.sim, pytest.mark.full]

CASES = [
    *sample_matrix([case for case in list_cases() if case.file in DATABASE_FILES[:2]], 8),
    # This flips a digit of a MAC into a character that is not hexadecimal.
    Case(Target.LONE_PRIMARY, False, "audit/audit.log", Damage.FLIPPED_BIT, Order.OTHERS_RUN, True),
    *sample_matrix([case for case in list_cases() if case.file not in DATABASE_FILES[:2]], 5),
]


@pytest.mark.parametrize("case", CASES, ids=str)
def test_damaged_file_loses_no_write(case: Case, tmp_path: Path) -> None:
    run_case(case, tmp_path)
