"""Check all pinned requirements for known vulnerabilities with pip-audit.

pip-audit also reports "no known vulnerabilities" for versions that its service does not know. This
script lists those versions as not audited instead.

Intel Macs need an old `cryptography`, because later versions have no wheel for them. That pin
cannot be upgraded, so its vulnerabilities are only warnings. SECURITY.md documents this exception.

The exit code is 1 if any other pin has a vulnerability. It is 3 if some versions were not audited
and CI_AUDIT=required is set, and 0 otherwise.
"""

import json
import os
import re
import subprocess
import sys
import tempfile
from itertools import groupby, zip_longest
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
DIRECTORIES = ("*-py", "testkit", "testkit/bench", "docs/site", ".ci")
INTEL_MAC_LINE = re.compile(
    r"cryptography==\S+ ; platform_machine == 'x86_64' and sys_platform == 'darwin'"
)


def pins() -> dict[str, bool]:
    """Map each pin of any platform to whether it is only the exception for Intel Macs."""
    lines = {
        line.strip()
        for directory in DIRECTORIES
        for file in ROOT.glob(f"{directory}/requirements*.txt")
        for line in file.read_text().splitlines()
    }
    is_exception: dict[str, bool] = {}
    for line in lines:
        # A local version is not a real package. See PYTHON_CHECK in pins.py.
        if line and not line.startswith("#") and "==0+" not in line:
            pin = line.partition(";")[0].strip()
            is_exception[pin] = is_exception.get(pin, True) and bool(INTEL_MAC_LINE.fullmatch(line))
    return is_exception


def split_by_version(requirements: list[str]) -> list[list[str]]:
    """Split sorted pins into batches with one version of each package, as pip-audit requires."""
    packages = [list(group) for _, group in groupby(requirements, lambda pin: pin.split("==")[0])]
    return [[pin for pin in batch if pin] for batch in zip_longest(*packages)]


def audit(requirements: list[str]) -> tuple[list[tuple[str, str]], list[str], str]:
    """Return each vulnerable pin with its advisory, the unaudited packages, and the reason."""
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory) / "requirements.txt"
        path.write_text("\n".join(requirements) + "\n")
        options = ["--no-deps", "--disable-pip", "--progress-spinner=off", "--timeout=15"]
        command = [sys.executable, "-m", "pip_audit", *options, "-f", "json", "-r", str(path)]
        result = subprocess.run(command, capture_output=True, text=True, check=False)  # noqa: S603 - fixed arguments
    try:
        dependencies = json.loads(result.stdout)["dependencies"]
    except ValueError, KeyError:
        error = (result.stderr.strip().splitlines() or ["no output"])[-1]
        return [], requirements, error
    vulnerable = [
        (
            f"{dependency['name']}=={dependency['version']}",
            f"{vulnerability['id']}, fixed in {vulnerability['fix_versions'] or 'no version'}",
        )
        for dependency in dependencies
        for vulnerability in dependency.get("vulns", ())
    ]
    skipped = [dependency["name"] for dependency in dependencies if "skip_reason" in dependency]
    return vulnerable, skipped, "the audit service does not know these versions or is unreachable"


def main() -> int:
    """Print the result of the audit, and return the exit code."""
    is_exception = pins()
    results = [audit(batch) for batch in split_by_version(sorted(is_exception))]
    findings = [finding for batch_findings, _, _ in results for finding in batch_findings]
    skipped = [name for _, names, _ in results for name in names]
    reason = next((reason for _, names, reason in results if names), "")
    for pin, advisory in findings:
        label = "WARNING, only on Intel Macs" if is_exception.get(pin) else "VULNERABLE"
        print(f"{label}: {pin}: {advisory}")
    if skipped:
        print(f"NOT AUDITED, so not known to be clean: {len(skipped)} of {len(is_exception)} pins")
        print(f"  {' '.join(skipped)}: {reason}")
    else:
        print(f"pip-audit: {len(is_exception)} pins looked up, {len(findings)} vulnerabilities")
    if not all(is_exception.get(pin) for pin, _ in findings):
        return 1
    return 3 if skipped and os.environ.get("CI_AUDIT") == "required" else 0


if __name__ == "__main__":
    raise SystemExit(main())
