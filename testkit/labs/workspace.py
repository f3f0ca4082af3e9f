"""Build the standalone copy in which a student works, as a directory or as a ZIP file.

The copy has one service, the grader and the handout. Its files are selected by pattern, because
bytecode, unit tests, mutation tables and design pages would all reveal the solution.
"""

import zipfile
from collections.abc import Iterator
from pathlib import Path
from string import Template
from textwrap import indent
from typing import Final

from testkit.fixtures.services import LAYOUTS
from testkit.labs.catalog import Lab
from testkit.labs.skeleton import remove_solution
from testkit.sim.loading import ROOT

HANDOUTS: Final = Path(__file__).with_name("handouts")
# Other files, such as bytecode and an editor's backups, could contain the solution.
_SUFFIXES: Final = {"", ".py", ".json", ".html", ".css", ".js", ".svg", ".txt", ".token"}
_GRADER_FILES: Final = (
    "__init__.py",
    "history.py",
    "checkers/*",
    "cluster/*",
    "fixtures/__init__.py",
    "fixtures/services.py",
    "labs/__init__.py",
    "labs/catalog.py",
    "labs/checks.py",
    "labs/grader.py",
    "labs/limits.py",
    "labs/live_cluster.py",
    "labs/stages/__init__.py",
    "playground/__init__.py",
    "playground/protocol.py",
    "sim/*",
    "vendor/*",
    "visualize/*",
)
# The scripts that create the copy's environment, and the modules that they import.
_INSTALLER_FILES: Final = (
    "scripts/environment.py",
    "scripts/interpreter.py",
    "scripts/lab_environment.py",
    "scripts/nodekit_modules.py",
    "scripts/processes.py",
    "nodekit/__init__.py",
    "nodekit/cli/__init__.py",
    "nodekit/cli/layouts.py",
    "nodekit/deployment/__init__.py",
    "nodekit/deployment/units.py",
    "nodekit/system/*",
)
_SCENARIO_FILES: Final = ("scenarios/*", "sim/harness.py", "sim/view.py", "*_support/**/*")


def _select_files(lab: Lab) -> Iterator[Path]:
    patterns = [
        f"{lab.directory}/requirements.txt",
        f"{lab.import_root}/main.py",
        f"{lab.import_root}/{LAYOUTS[lab.service].package}/**/*",
        f"testkit/labs/stages/{lab.name}.py",
        *(f"testkit/{pattern}" for pattern in _GRADER_FILES),
        *_INSTALLER_FILES,
    ]
    if lab.uses_scenarios:
        patterns += [f"{lab.directory}/tests/{pattern}" for pattern in _SCENARIO_FILES]
    yield ROOT / "LICENSE"
    for pattern in patterns:
        for path in sorted(ROOT.glob(pattern)):
            if (
                path.is_file()
                and path.suffix in _SUFFIXES
                and not path.name.startswith(("test_", "."))
            ):
                yield path


def _fill_template(name: str, **values: object) -> str:
    return Template((HANDOUTS / name).read_text(encoding="utf-8")).substitute(values)


def render_handout(lab: Lab) -> str:
    """Return the lab's task, inside the instructions that all labs share."""
    return _fill_template(
        "README.template",
        number=lab.number,
        title=lab.title,
        task=(HANDOUTS / f"{lab.name}.md").read_text(encoding="utf-8").strip(),
        files="\n".join(f"* `{file.path}`" for file in lab.files),
    )


def _render_command(summary: str, *lines: str) -> bytes:
    """Return a script that starts on the student's own Python, and ends with `lines`."""
    body = indent("\n".join(lines), "    ")
    return _fill_template("command.template", summary=summary, body=body).encode()


def build_files(lab: Lab) -> dict[str, bytes]:
    """Return the contents of the copy by relative path.

    Raises:
        SkeletonError: The solution cannot be removed.
    """
    files = {path.relative_to(ROOT).as_posix(): path.read_bytes() for path in _select_files(lab)}
    for file in lab.files:
        files[file.path] = remove_solution(files[file.path].decode("utf-8-sig"), file).encode()
    files["README.md"] = render_handout(lab).encode()
    files["check.py"] = _render_command(
        "Grade this lab. README.md describes the task.",
        "lab_environment.enter()",
        "from testkit.labs.grader import main\n",
        f"sys.exit(main({lab.number}))",
    )
    files["cluster.py"] = _render_command(
        "Run a cluster on your code until Ctrl-C is pressed. See `--help`.",
        f'lab_environment.run(ROOT / "{lab.import_root}/main.py", "dev", *sys.argv[1:])',
    )
    files[".gitignore"] = b".venv/\n.run/\n__pycache__/\n/data/\n/failure.html\n"
    files["requirements.txt"] = files[f"{lab.directory}/requirements.txt"]
    return files


def write_files(files: dict[str, bytes], directory: Path) -> None:
    """Write files with relative paths into `directory`."""
    for name, content in files.items():
        path = directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)


def export(lab: Lab, path: Path) -> None:
    """Write a new copy to a ZIP file. A lecturer's own work in `.run/` is never included."""
    files = build_files(lab)
    path.parent.mkdir(parents=True, exist_ok=True)
    with zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED) as archive:
        for name, content in files.items():
            archive.writestr(f"lab-{lab.number}/{name}", content)
