"""Versions of the labs' files, and archives of them, for the tests of the labs."""

import io
import re
import textwrap
import tomllib
import zipfile
from collections.abc import Mapping
from functools import cache
from pathlib import Path

from testkit.labs.catalog import Lab, LabFile
from testkit.labs.skeleton import remove_solution
from testkit.sim.loading import ROOT

OTHER_SOLUTIONS = tomllib.loads(Path(__file__).with_name("lab_solutions.toml").read_text("utf-8"))


def original_files(lab: Lab) -> dict[str, str]:
    """Return the repository's solution, by path."""
    return {file.path: (ROOT / file.path).read_text("utf-8") for file in lab.files}


@cache
def _read_skeleton(file: LabFile) -> str:
    return remove_solution((ROOT / file.path).read_text("utf-8"), file)


def filled_files(lab: Lab, bodies: Mapping[str, str]) -> dict[str, str]:
    """Return the lab's files, with the given body in each function that `bodies` names."""

    def fill(match: re.Match[str]) -> str:
        return textwrap.indent(bodies[match[2]], match[1]) if match[2] in bodies else match[0]

    return {
        file.path: re.sub(r'( +)raise NotImplementedError\("(\w+).*', fill, _read_skeleton(file))
        for file in lab.files
    }


def solved_files(lab: Lab) -> dict[str, bytes]:
    """Return a correct solution that is not the repository's, by path."""
    files = filled_files(lab, OTHER_SOLUTIONS[lab.name])
    return {path: text.encode() for path, text in files.items()}


def zip_files(files: Mapping[str, bytes]) -> bytes:
    """Return a ZIP file with the given members."""
    stream = io.BytesIO()
    with zipfile.ZipFile(stream, "w", zipfile.ZIP_DEFLATED) as archive:
        for name, content in files.items():
            archive.writestr(name, content)
    return stream.getvalue()
