"""The table of releases, from which the upgrade tests and the rehearsal take their commits."""

from __future__ import annotations

from typing import Final

RELEASES: Final = {
    "0.1.0": "fe99f0f",
    "0.2.0": "0cb3cf2",
    "0.3.0": "2dff7b7d",
    "0.4.0": "dd8e70ca",
    "0.5.0": "50cfe15a",
}
"""The last commit of each version, oldest first."""

LAST_VERSION: Final = next(reversed(RELEASES))
LAST_RELEASE: Final = RELEASES[LAST_VERSION]
