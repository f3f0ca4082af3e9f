"""The directory that `init` creates, with one subdirectory for each node and one for clients."""

import shutil
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from ..config.errors import ConfigError
from ..system import files
from .instructions import format_node_readme
from .plan import NodePlan


@contextmanager
def creating_setup(directory: Path, nodes: Sequence[NodePlan], instructions: str) -> Iterator[Path]:
    """Yield a staging directory, to which the caller adds the credentials and data directories.

    Its contents move to `directory` at the end, so a failure leaves no partial setup.

    Raises:
        ConfigError: The directory is not empty, or cannot be written.
    """
    try:
        if directory.exists() and (not directory.is_dir() or any(directory.iterdir())):
            raise ConfigError(f"--out: {directory} already exists and will not be overwritten")
        is_new = not directory.exists()
        files.create_private_directory(directory)
        # The directory may be a mount point, or its parent may be read-only.
        staging = Path(tempfile.mkdtemp(prefix=".init-", dir=directory))
        try:
            _write_common_files(staging, nodes, instructions)
            yield staging
            for path in sorted(staging.iterdir()):
                files.replace(path, directory / path.name)
        finally:
            shutil.rmtree(staging)
            if is_new and not any(directory.iterdir()):
                directory.rmdir()
    except OSError as error:
        raise ConfigError(f"--out: {directory}: {error.strerror or error}") from None


def _write_common_files(root: Path, nodes: Sequence[NodePlan], instructions: str) -> None:
    (root / "README.txt").write_text(f"{instructions}\n", "utf-8", "replace")
    (root / ".gitignore").write_bytes(b"*\n")  # `init` often runs inside a checkout.
    files.create_private_directory(root / "client")
    for node in nodes:
        directory = root / node.name
        files.create_private_directory(directory)
        (directory / "README.txt").write_text(format_node_readme(node), "utf-8", "replace")
        # These files need Unix line endings even if they are written on Windows.
        (directory / f"{node.name}.env").write_bytes(node.format_environment())
        (directory / node.unit.file_name).write_bytes(node.unit.format())
        (directory / "install.sh").write_bytes(node.unit.format_installer())
        (directory / "install.sh").chmod(0o700)
