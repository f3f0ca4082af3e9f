"""Tests that the commands on a node's files use the right node, and report what is left."""

import sqlite3
from contextlib import closing

import pytest

from store_support.cluster import run_command
from store_support.simulated_pair import SimulatedPair, simulated

pytestmark = [pytest.mark.sim, pytest.mark.full]


@simulated(has_witness=True)
async def test_backup_of_a_node_that_may_be_stale_needs_an_option(pair: SimulatedPair) -> None:
    a, b = pair.nodes
    await pair.set(a, "old", 1)
    replica = pair.run_command(b, "backup", "--out=backup")
    a.kill()
    await pair.until_written(b, "new", 1)
    replaced_primary = pair.run_command(a, "backup", "--out=backup")
    for result, node in ((replica, b), (replaced_primary, a)):
        assert result.returncode == 1
        assert pair.url(pair.other(node)) in result.stderr
        assert "--allow_stale" in result.stderr
        assert list(node.files.glob("*backup*")) == []

    current = pair.run_command(b, "backup", "--out=backup")
    assert (current.returncode, "2 keys" in current.stdout, current.stderr) == (0, True, "")
    stale = pair.run_command(a, "backup", "--out=backup", "--allow_stale")
    assert (stale.returncode, "1 keys" in stale.stdout) == (0, True)
    assert "may have taken over" in stale.stderr


@simulated()
async def test_rotation_that_keeps_an_old_key_exits_with_3(pair: SimulatedPair) -> None:
    await pair.stop(pair.a)
    quarantined = pair.a.directory / "quarantine-epoch1-seq1.db"
    quarantined.touch()
    result = pair.run_command(pair.a, "key", "rotate")
    assert (result.returncode, "quarantined copies" in result.stdout) == (3, True)
    quarantined.unlink()
    assert pair.run_command(pair.a, "key", "rotate").returncode == 0


@simulated()
async def test_archive_reports_a_log_that_it_has_not_handled(pair: SimulatedPair) -> None:
    a = pair.a
    for number in range(3):
        await pair.set(a, "k", number)
    await pair.stop(a)
    log = a.directory / "audit" / "audit.log"
    archive = ("audit", "archive", "--to=archive")
    assert "does not exist" in pair.run_command(a, *archive, "--audit_file=typo.log").stderr
    copies = f"--audit_file={log}", f"--audit_file={pair.b.directory / 'audit' / 'audit.log'}"
    assert "share one archive" in pair.run_command(a, *archive, *copies).stderr

    lines = log.read_bytes().splitlines(keepends=True)
    log.write_bytes(b"".join(lines[:2] + lines[3:]))
    result = pair.run_command(a, *archive, "--accept=mistake")
    assert (result.returncode, "still fails verification" in result.stderr) == (1, True)


@simulated()
async def test_directory_of_another_node_is_rejected(pair: SimulatedPair) -> None:
    flags = "--id=b", f"--data_dir={pair.a.directory}", "--master_key_file=master.key"
    result = run_command(pair.a.files, "backup", "--out=backup", *flags)
    assert (result.returncode, "belongs to the node a" in result.stderr) == (2, True)


@simulated(replication="available")
async def test_quarantine_reports_lost_writes_that_it_cannot_list(pair: SimulatedPair) -> None:
    a, b = pair.nodes
    b.kill()
    for number in range(3):
        await pair.until_written(a, f"lone{number}", number)
    await pair.stop(a)
    b.start()
    await pair.until_listening(b)
    await pair.promote(b, force=True)
    await pair.start()
    assert pair.run_command(a, "quarantine").returncode == 0

    (copy,) = a.directory.glob("quarantine-*.db")
    with closing(sqlite3.connect(copy)) as database, database:  # As if the log had been trimmed.
        database.execute("DELETE FROM log WHERE seq < (SELECT max(seq) FROM log)")
    result = pair.run_command(a, "quarantine")
    assert (result.returncode, result.stdout.count("lone")) == (1, 1)
    assert "2 earlier lost writes" in result.stderr


@pytest.mark.parametrize("command", [("promote", "--force"), ("key", "rotate", "--master")])
def test_command_for_one_node_rejects_several_urls(tmp_path, command: tuple[str, ...]) -> None:
    first, second = "https://127.0.0.1:1", "https://127.0.0.1:2"
    for urls in ((f"--url={first}", f"--url={second}"), (f"--url={first},{second}",)):
        result = run_command(tmp_path, *command, *urls)
        assert (result.returncode, "acts on one node" in result.stderr) == (2, True)
