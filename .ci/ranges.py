"""Print the oldest or the newest dependency versions that the services' pyproject.toml allow.

Usage: python ranges.py oldest|newest
"""

import sys
import tomllib
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
SERVICES = ("distributed-lock-py", "queue-py", "cache-py", "secure-app-py")


def main(versions: str) -> None:
    """Print one requirement per line."""
    ranges: set[str] = set()
    for service in SERVICES:
        text = (ROOT / service / "pyproject.toml").read_text(encoding="utf-8")
        ranges.update(tomllib.loads(text)["project"]["dependencies"])
    # Pinning each lower bound selects the oldest versions. pip selects the newest by default.
    operator = {"oldest": "==", "newest": ">="}[versions]
    for requirement in sorted(ranges):
        print(requirement.replace(">=", operator))


if __name__ == "__main__":
    main(sys.argv[1])
