"""The operator's file operations on the data directories of one cluster."""

import gzip
import shutil
import tempfile
from collections.abc import Set
from copy import deepcopy
from pathlib import Path
from random import Random
from typing import Final, NamedTuple, assert_never

from testkit.damage import Damage, apply_damage
from testkit.mistakes.adapter import Adapter
from testkit.mistakes.ground_truth import Content, Facts, GroundTruth
from testkit.mistakes.steps import Harm, Source

PEER_RECORD_FILE: Final = "directory.json"


class Volume(NamedTuple):
    """A directory that no node is using. Its path need not exist."""

    path: Path
    facts: Facts


class Directories:
    """The mounted and unmounted directories. Each operation also updates the ground truth.

    Attributes:
        originals: The directories that `mount` has displaced, by node.
        substitutes: The repaired directories that `undo` has displaced, by node.
        last_displaced: The latest directory that `undo` has displaced, whether or not its node was
            seen ready on it.
        foreign: The directories of an earlier cluster, by node.
        has_deleted_files: Whether the operator has deleted any file.
    """

    def __init__(self, adapter: Adapter, truth: GroundTruth, root: Path) -> None:
        self._adapter = adapter
        self._truth = truth
        self._root = root
        self._rng = Random(adapter.scenario.seed)
        self._copies: dict[int, Volume] = {}
        self.originals: dict[int, Volume] = {}
        self.substitutes: dict[int, Volume] = {}
        self.last_displaced: dict[int, Volume] = {}
        self.foreign: dict[int, Path] = {}
        self.has_deleted_files = False

    def exchange(self, node: int, volume: Volume | None = None) -> Volume:
        """Give a stopped node another directory, by default none, and return its previous one."""
        volume = volume or Volume(self._new_path(), self._empty_facts())
        path, previous = self._path(node), Volume(self._new_path(), self._truth.mounted[node])
        if path.exists():
            path.rename(previous.path)
        if volume.path.exists():
            volume.path.rename(path)
        self._truth.mounted[node] = volume.facts
        volume.facts.was_ready = False
        return previous

    def take_copy(self, node: int) -> None:
        """Keep a snapshot of a node's directory, if that is intact."""
        if node in self._truth.intact_nodes():
            facts = deepcopy(self._truth.mounted[node])
            facts.is_superseded = True
            self._copies[node] = Volume(self.snapshot(node, self._new_path()), facts)

    def snapshot(self, node: int, target: Path) -> Path:
        """Copy a node's directory as a snapshot of its file system would, and return `target`."""
        shutil.copytree(self._path(node), target)
        self._adapter.keep_inodes(self._path(node), target)
        return target

    def mount(self, node: int, source: Source) -> None:
        """Give a stopped node a substitute, unless it has one or the source does not exist."""
        if node not in self.originals and (volume := self._create_substitute(node, source)):
            self.originals[node] = self.exchange(node, volume)

    def _create_substitute(self, node: int, source: Source) -> Volume | None:
        path = self._new_path()
        match source:
            case Source.EMPTY | Source.WRONG_PATH:
                if source is Source.EMPTY:
                    path.mkdir()
                return Volume(path, self._empty_facts())
            case Source.OLD_COPY | Source.SNAPSHOT:
                copy = self._copies.pop(node, None)
                if copy is not None and source is Source.OLD_COPY:
                    return Volume(shutil.copytree(copy.path, path), copy.facts)
                return copy
            case Source.OTHER_MEMBER:
                other = (node + 1) % self._adapter.layout.size
                if other not in self._truth.intact_nodes() - {node}:
                    return None
                return Volume(self.snapshot(other, path), Facts(Content.OTHER_MEMBER))
            case Source.OTHER_CLUSTER:
                if node not in self.foreign:
                    return None
                return Volume(self.foreign.pop(node), Facts(Content.OTHER_CLUSTER))
            case _:
                assert_never(source)

    def on_running(self, running: Set[int]) -> None:
        """Record which originals the running nodes may replace with their substitutes."""
        members = self._truth.select(running, Content.OWN, Content.EMPTY)
        if self._adapter.may_serve(self._truth.select(running, Content.OWN)):
            for node in members & self.originals.keys():
                self.originals[node].facts.is_superseded = True
        for node in self._truth.intact_nodes():
            self.substitutes.pop(node, None)

    def harm(self, node: int, harm: Harm, pattern: str) -> None:
        """Harm the matching files, if the directory holds the node's own data."""
        facts, matches = self._truth.mounted[node], sorted(self._path(node).glob(pattern))
        paths = [path for path in matches if path.is_file() and path.suffix != ".gz"]
        if facts.content is not Content.OWN or not paths:
            return
        facts.harms.add(harm)
        if any(path.name == PEER_RECORD_FILE for path in paths):
            facts.known_values.clear()
            facts.has_lost_record = True
        if harm in (Harm.FLIP_BIT, Harm.ZERO_BLOCK):
            damage = Damage.FLIPPED_BIT if harm is Harm.FLIP_BIT else Damage.ZEROED_BLOCK
            apply_damage(max(paths, key=lambda path: path.stat().st_size), damage, self._rng)
            return
        self.has_deleted_files |= harm is Harm.DELETE
        for path in paths:
            if harm is Harm.COMPRESS:
                Path(f"{path}.gz").write_bytes(gzip.compress(path.read_bytes(), 1, mtime=0))
            path.unlink()

    def delete_all(self, node: int) -> None:
        """Delete everything in a directory, if it holds the node's own data."""
        if self._truth.mounted[node].content is Content.OWN:
            for path in list(self._path(node).glob("*")):
                (shutil.rmtree if path.is_dir() else Path.unlink)(path)
            self._truth.mounted[node] = self._empty_facts()
            self._truth.mounted[node].harms.add(Harm.DELETE)
            self.has_deleted_files = True

    def note_if_emptied(self, node: int) -> None:
        """Treat a stopped node's directory as empty if harm has left it no usable file.

        The node cannot distinguish that from a missing volume, and may create new files. Compressed
        files therefore become the original, which `undo` puts back in place of the new ones.
        """
        path, facts = self._path(node), self._truth.mounted[node]
        if facts.content is not Content.OWN or not facts.harms:
            return
        files = [file for pattern in self._adapter.file_patterns for file in path.glob(pattern)]
        if any(file.is_file() and file.suffix != ".gz" and file.stat().st_size for file in files):
            return
        if any(path.rglob("*.gz")) and node not in self.originals:
            self.mount(node, Source.EMPTY)
        else:
            self.delete_all(node)

    def can_undo(self, node: int) -> bool:
        """Return whether `undo` would change anything."""
        return node in self.originals or any(self._path(node).rglob("*.gz"))

    def undo(self, node: int) -> None:
        """Give a stopped node its original directory, and decompress its files."""
        self._decompress(node)
        if node in self.originals:
            substitute = self.exchange(node, self.originals.pop(node))
            self.last_displaced[node] = substitute
            if substitute.facts.was_ready:
                self.substitutes[node] = substitute
            elif Harm.DELETE in substitute.facts.harms and self._truth.mounted[node].is_superseded:
                self._truth.mounted[node].harms.add(Harm.DELETE)  # Its successor was destroyed.
            self._decompress(node)

    def _decompress(self, node: int) -> None:
        """Put the compressed files back, unless the node has replaced any of them.

        A mixture, such as an old WAL next to a new database, would be a further mistake.
        """
        archives = {path.with_suffix(""): path for path in self._path(node).rglob("*.gz")}
        if not archives:
            return
        replaced = {path for path in archives if path.exists() and path.stat().st_size}
        if not replaced or self._adapter.has_independent_files:
            for path in archives.keys() - replaced:
                path.write_bytes(gzip.decompress(archives[path].read_bytes()))
        is_copy = any(path.name == self._adapter.anchor_name for path in archives)
        if not (replaced or is_copy):
            self._truth.mounted[node].harms.discard(Harm.COMPRESS)
            self._truth.mounted[node].has_lost_record &= bool(self._truth.mounted[node].harms)
        for archive in archives.values():
            archive.unlink()

    def find_values(self) -> set[str]:
        """Return the values in the mounted directories and in the originals."""
        paths = [machine.directory for machine in self._adapter.machines]
        paths += [volume.path for volume in self.originals.values()]
        return {value for path in paths for value in self._adapter.find_values(path)}

    def _empty_facts(self) -> Facts:
        return Facts(Content.UNPREPARED if self._adapter.scenario.is_prepared else Content.EMPTY)

    def _path(self, node: int) -> Path:
        return self._adapter.machines[node].directory

    def _new_path(self) -> Path:
        return Path(tempfile.mkdtemp(prefix="volume-", dir=self._root)) / "data"
