"""The scenarios that `python -m testkit.sim lock[:NAME] --seed N` can run."""

import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
for path in (HERE.parent, HERE.parent.parent / "src"):
    if str(path) not in sys.path:
        sys.path.insert(0, str(path))

from lock_support.moving_harness import MOVING  # noqa: E402
from lock_support.register_harness import FIVE, MEMBERSHIP, RAFT  # noqa: E402
from lock_support.wipe_harness import EMPTIED, WIPE  # noqa: E402

__all__ = ["EMPTIED", "FIVE", "MEMBERSHIP", "MOVING", "RAFT", "WIPE"]
