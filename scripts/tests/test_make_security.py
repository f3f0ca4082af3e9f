"""Tests of the scripts with which `make security` evaluates bandit and pip-audit reports."""

import importlib.util
import json
import re
import subprocess
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

CI = Path(__file__).resolve().parents[2] / ".ci"


def load_ci_script(name: str) -> ModuleType:
    spec = importlib.util.spec_from_file_location(f"ci_{name}", CI / f"{name}.py")
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def run_audit(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], audit_output: str
) -> tuple[int, str]:
    """Run vulnerabilities.py with a fake pip-audit, and return its exit code and output."""
    vulnerabilities = load_ci_script("vulnerabilities")

    def fake_run(command: list[str], **_: Any) -> subprocess.CompletedProcess[str]:
        return subprocess.CompletedProcess(command, 0, audit_output, "no route\n")

    monkeypatch.setattr(vulnerabilities.subprocess, "run", fake_run)
    return vulnerabilities.main(), capsys.readouterr().out


def audit_report(*dependencies: dict[str, Any]) -> str:
    return json.dumps({"dependencies": dependencies})


CLEAN = {"name": "aiohttp", "version": "1", "vulns": []}
SKIPPED = {"name": "msgspec", "skip_reason": "Dependency not found on PyPI"}
VULNERABLE = {"name": "x", "version": "1", "vulns": [{"id": "CVE-1", "fix_versions": ["2"]}]}


@pytest.mark.parametrize(
    ("audit_output", "expected_code", "expected_text"),
    [
        (audit_report(CLEAN), 0, "0 vulnerabilities"),
        (audit_report(CLEAN, SKIPPED), 0, "NOT AUDITED"),
        (audit_report(SKIPPED, VULNERABLE), 1, "VULNERABLE: x==1: CVE-1"),
        ("Traceback", 0, "no route"),
        ("", 0, "NOT AUDITED"),
    ],
)
def test_audit_reports_vulnerable_and_unaudited_packages(
    monkeypatch, capsys, audit_output: str, expected_code: int, expected_text: str
) -> None:
    monkeypatch.delenv("CI_AUDIT", raising=False)
    exit_code, output = run_audit(monkeypatch, capsys, audit_output)
    assert exit_code == expected_code
    assert expected_text in output


def test_unaudited_package_fails_if_audit_is_required(monkeypatch, capsys) -> None:
    monkeypatch.setenv("CI_AUDIT", "required")
    assert run_audit(monkeypatch, capsys, audit_report(SKIPPED))[0] == 3
    assert run_audit(monkeypatch, capsys, audit_report(CLEAN))[0] == 0


@pytest.mark.parametrize(
    ("is_for_intel_macs", "expected_code", "label"),
    [(True, 0, "WARNING"), (False, 1, "VULNERABLE")],
)
def test_only_the_pin_for_intel_macs_may_be_vulnerable(
    monkeypatch, capsys, is_for_intel_macs, expected_code, label
) -> None:
    (version,) = (
        pin.partition("==")[2]
        for pin, is_exception in load_ci_script("vulnerabilities").pins().items()
        if pin.startswith("cryptography==") and is_exception == is_for_intel_macs
    )
    finding = VULNERABLE | {"name": "cryptography", "version": version}
    exit_code, output = run_audit(monkeypatch, capsys, audit_report(finding))
    assert exit_code == expected_code
    assert re.match(rf"{label}.* cryptography=={version}: CVE-1", output)
    assert run_audit(monkeypatch, capsys, audit_report(finding, VULNERABLE))[0] == 1


def test_pin_that_another_platform_shares_is_no_exception(monkeypatch, tmp_path) -> None:
    vulnerabilities = load_ci_script("vulnerabilities")
    monkeypatch.setattr(vulnerabilities, "ROOT", tmp_path)
    marker = "platform_machine == 'x86_64' and sys_platform == 'darwin'"
    (tmp_path / ".ci").mkdir()
    lines = [f"{pin} ; {marker}" for pin in ("cryptography==1", "cryptography==2", "x==1")]
    (tmp_path / ".ci/requirements.txt").write_text("\n".join([*lines, "cryptography==1"]))
    expected = {"cryptography==1": False, "cryptography==2": True, "x==1": False}
    assert vulnerabilities.pins() == expected


def test_pins_come_from_all_requirements_files() -> None:
    pins = load_ci_script("vulnerabilities").pins()
    assert any(pin.startswith("cryptography==") for pin in pins)
    assert any(pin.startswith("uvloop==") for pin in pins)
    assert any(pin.startswith("mkdocs==") for pin in pins)
    assert all("==" in pin for pin in pins)


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("x = f'SELECT {a}'  # noqa: S608 - constants", True),
        ("x = f'SELECT {a}'  # noqa: E501, S608 - constants", True),
        ("x = f'SELECT {a}'  # noqa: S608", False),
        ("x = f'SELECT {a}'  # noqa: S101 - another one", False),
        ("x = f'SELECT {a}'", False),
    ],
)
def test_suppression_needs_matching_code_and_reason(
    monkeypatch, tmp_path: Path, line: str, expected: bool
) -> None:
    findings = load_ci_script("bandit_findings")
    monkeypatch.setattr(findings, "ROOT", tmp_path)
    (tmp_path / "a.py").write_text(f"a = 1\n{line}\n")
    finding = {"test_id": "B608", "filename": "a.py", "line_number": 2, "line_range": [2]}
    assert findings.is_justified(finding, {}) is expected
    assert findings.is_justified(finding, {"**/a.py": {"S608"}})
    assert findings.is_justified(finding, {"**/core/**/a.py": {"S608"}}) is expected


def test_two_versions_of_a_package_are_audited_separately() -> None:
    batches = load_ci_script("vulnerabilities").split_by_version(["a==1", "a==2", "b==1"])
    assert batches == [["a==1", "b==1"], ["a==2"]]
