"""Run bandit on all shipped code, and fail if a finding has no justification.

A justification is a comment of the form `noqa: S<number> - reason` on one of the finding's lines.
Ruff's S rules use bandit's numbers, so one comment serves both tools. Ruff's per-file-ignores in
pyproject.toml also count.

The [tool.bandit] section of pyproject.toml lists the checks that are turned off.
"""

import json
import re
import subprocess
import sys
import tomllib
from fnmatch import fnmatch
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[1]
SCANNED_PATHS = (
    "nodekit",
    "distributed-lock-py/src",
    "queue-py/main.py",
    "queue-py/message_queue",
    "cache-py/main.py",
    "cache-py/mesi_cache",
    "secure-app-py/main.py",
    "secure-app-py/secure_store",
    "testkit",
    "scripts",
    ".ci",
)


def run_bandit() -> list[dict[str, Any]]:
    """Return bandit's findings. Exit if bandit could not read a file."""
    command = [
        sys.executable,
        "-m",
        "bandit",
        "-q",
        "-r",
        "-f",
        "json",
        "-c",
        "pyproject.toml",
        *SCANNED_PATHS,
    ]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)  # noqa: S603 - fixed arguments
    report = json.loads(result.stdout)
    if report["errors"]:
        raise SystemExit(f"bandit could not read: {report['errors']}")
    results: list[dict[str, Any]] = report["results"]
    return results


def ignored_by_ruff() -> dict[str, set[str]]:
    """Return the rule codes that ruff ignores, keyed by file pattern."""
    ruff = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["ruff"]["lint"]
    return {glob: set(codes) for glob, codes in ruff["per-file-ignores"].items()}


def is_justified(finding: dict[str, Any], ignored: dict[str, set[str]]) -> bool:
    """Return whether a finding is ignored for its file or has a `noqa` comment with a reason."""
    code = "S" + finding["test_id"].removeprefix("B")
    path = finding["filename"]
    for glob, codes in ignored.items():  # In fnmatch, `*` also matches slashes.
        if code in codes and fnmatch(path, glob.replace("**/", "*")):
            return True
    lines = (ROOT / path).read_text().splitlines()
    span = [finding["line_number"], *finding["line_range"]]
    finding_lines = lines[min(span) - 1 : max(span)]
    return any(
        re.search(rf"# noqa: [A-Z0-9, ]*\b{code}\b[A-Z0-9, ]*\s+[-#]\s*\S", line)
        for line in finding_lines
    )


def main() -> int:
    """Print the findings that have no justification, and return the exit code."""
    ignored = ignored_by_ruff()
    results = run_bandit()
    unjustified = [finding for finding in results if not is_justified(finding, ignored)]
    for item in unjustified:
        print(f"{item['filename']}:{item['line_number']}: {item['test_id']} {item['issue_text']}")
    print(f"bandit: {len(results)} findings, {len(results) - len(unjustified)} justified")
    return 1 if unjustified else 0


if __name__ == "__main__":
    raise SystemExit(main())
