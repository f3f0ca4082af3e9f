"""Check all pinned requirements for known vulnerabilities with pip-audit.

pip-audit also reports "no known vulnerabilities" for versions that its service does not know. This
script lists those versions as not audited instead.

The exit code is 1 if a vulnerability is found. It is 3 if some versions were not audited and
CI_AUDIT=required is set, and 0 otherwise.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from itertools import groupby, zip_longest
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
DIRECTORIES = ("distributed-lock-py", "queue-py", "cache-py", "secure-app-py", "testkit", ".ci")


def pins() -> list[str]:
    """Return each pinned requirement once, without environment markers, to cover all platforms."""
    lines = [
        line
        for directory in DIRECTORIES
        for file in (ROOT / directory).glob("requirements*.txt")
        for line in file.read_text().splitlines()
    ]
    return sorted(
        {
            line.partition(";")[0].strip()
            for line in lines
            # A local version is not a real package. See PYTHON_CHECK in pins.py.
            if line.strip() and not line.startswith("#") and "==0+" not in line
        }
    )


def split_by_version(requirements: list[str]) -> list[list[str]]:
    """Split sorted pins into batches with one version of each package, as pip-audit requires."""
    packages = [list(group) for _, group in groupby(requirements, lambda pin: pin.split("==")[0])]
    return [[pin for pin in batch if pin] for batch in zip_longest(*packages)]


def audit(requirements: list[str]) -> tuple[list[str], list[str], str]:
    """Return the vulnerabilities, the packages that were not audited, and why they were not."""
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory) / "requirements.txt"
        path.write_text("\n".join(requirements) + "\n")
        options = ["--no-deps", "--disable-pip", "--progress-spinner=off", "--timeout=15"]
        command = [sys.executable, "-m", "pip_audit", *options, "-f", "json", "-r", str(path)]
        result = subprocess.run(command, capture_output=True, text=True, check=False)  # noqa: S603 - fixed arguments
    try:
        dependencies = json.loads(result.stdout)["dependencies"]
    except (ValueError, KeyError):
        error = (result.stderr.strip().splitlines() or ["no output"])[-1]
        return [], requirements, error
    vulnerable = [
        f"{dependency['name']} {dependency['version']}: {vulnerability['id']}, "
        f"fixed in {vulnerability['fix_versions'] or 'no version'}"
        for dependency in dependencies
        for vulnerability in dependency.get("vulns", ())
    ]
    skipped = [dependency["name"] for dependency in dependencies if "skip_reason" in dependency]
    return vulnerable, skipped, "the audit service does not know these versions or is unreachable"


def main() -> int:
    """Print the result of the audit, and return the exit code."""
    requirements = pins()
    results = [audit(batch) for batch in split_by_version(requirements)]
    vulnerable = [line for lines, _, _ in results for line in lines]
    skipped = [name for _, names, _ in results for name in names]
    reason = next((reason for _, names, reason in results if names), "")
    for line in vulnerable:
        print(f"VULNERABLE: {line}")
    if skipped:
        print(f"NOT AUDITED, so not known to be clean: {len(skipped)} of {len(requirements)} pins")
        print(f"  {' '.join(skipped)}: {reason}")
    else:
        print(f"pip-audit: {len(requirements)} pins looked up, {len(vulnerable)} vulnerabilities")
    if vulnerable:
        return 1
    return 3 if skipped and os.environ.get("CI_AUDIT") == "required" else 0


if __name__ == "__main__":
    raise SystemExit(main())
