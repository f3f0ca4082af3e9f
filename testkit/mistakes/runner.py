"""The execution of a scenario: its steps, the checks between them, and the recovery."""

import asyncio
import shutil
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import count
from pathlib import Path
from random import Random
from typing import Final, assert_never

from testkit.mistakes import steps
from testkit.mistakes.adapter import Adapter
from testkit.mistakes.checker import RETRY_INTERVAL_S, Checker
from testkit.mistakes.directories import Directories
from testkit.mistakes.generator import generate
from testkit.mistakes.ground_truth import Content, GroundTruth
from testkit.mistakes.steps import NOTICE_S, Scenario

RECOVERY_LIMIT_S: Final = 30.0
FAST_POLL_INTERVAL_S: Final = 0.05


def run_seed(adapter_class: type[Adapter], seed: int, root: Path) -> None:
    """Generate a scenario, and run it like `run_scenario`."""
    run_scenario(adapter_class, generate(adapter_class, seed), root)


def run_scenario(adapter_class: type[Adapter], scenario: Scenario, root: Path) -> None:
    """Run a scenario in the empty directory `root`. A failure has the scenario as a note."""
    stage = "the first start"

    async def script(adapter: Adapter) -> None:
        nonlocal stage
        runner = Runner(adapter, root)
        await runner.form_cluster()
        for number, step in enumerate(scenario.steps, 1):
            stage = f"step {number}, {step},"
            await runner.perform(step)
        stage = "the recovery"
        await runner.recover()

    try:
        adapter_class.simulate(scenario, root, script)
    except Exception as error:
        error.add_note(f"in {stage} of {scenario}")
        raise


class Runner:
    """The operator of a simulated cluster. A test can add its own checks between the calls."""

    def __init__(self, adapter: Adapter, root: Path) -> None:
        self._adapter = adapter
        self._machines = adapter.machines
        self._nodes = frozenset(range(adapter.layout.size))
        self._root = root
        self._rng = Random(adapter.scenario.seed)
        self._now_s = asyncio.get_running_loop().time
        self._numbers = count(1)
        # When each node will have had `NOTICE_S` since its start.
        self._settled_at_s = dict.fromkeys(self._nodes, 0.0)
        self._forget_cluster()

    def _forget_cluster(self) -> None:
        self._truth = GroundTruth(self._adapter)
        self._directories = Directories(self._adapter, self._truth, self._root)
        self._checker = Checker(self._adapter, self._truth, self._numbers)
        # Until when each node may still have a lease from another cluster's majority.
        self._foreign_lease_until_s = dict.fromkeys(self._nodes, 0.0)
        self._specials: list[steps.Special] = []  # Those that are not undone yet.
        self._stored_values: set[str] = set()  # The values in the files at the latest check.

    async def form_cluster(self) -> None:
        """Start a new cluster, and write every key."""
        if self._adapter.scenario.is_prepared:
            for machine in self._machines:
                await self._adapter.prepare(machine)
        await self._adapter.form_cluster()
        await self._require(partial(self._find_unready, self._nodes), "no bootstrap")
        await self._write(self._adapter.keys, NOTICE_S)

    async def perform(self, step: steps.Step) -> None:
        """Perform a step, and check the cluster if time has passed."""
        match step:
            case steps.Write(pause_s):
                keys = self._adapter.keys
                await self._require_quorum_to_serve()
                await self._write(self._rng.sample(keys, len(keys) // 2), pause_s)
            case steps.Wait(pause_s):
                await self._pause(pause_s)
            case steps.Start(nodes, pause_s):
                self._start(nodes)
                await self._pause(pause_s)
            case steps.Stop(nodes):
                await self._stop(nodes)
            case steps.Kill(nodes):
                self._kill(nodes)
            case steps.TakeCopy(nodes):
                self._change_files(nodes, self._directories.take_copy)
            case steps.Mount(nodes, source):
                self._kill(nodes)
                self._change_files(nodes, partial(self._directories.mount, source=source))
            case steps.HarmFiles(nodes, harm, pattern):
                await self._harm(nodes, partial(self._directories.harm, harm=harm, pattern=pattern))
            case steps.DeleteAll(nodes):
                await self._harm(nodes, self._directories.delete_all)
            case steps.ReplaceDisks(nodes):
                await self._replace_disks(nodes)
            case steps.Clone(node):
                await self._run_clone(node)
            case steps.Special():
                await self._apply_special(step)
            case steps.Undo(nodes):
                await self._undo(nodes)
            case steps.NewCluster():
                await self._replace_cluster()
            case _:
                assert_never(step)
        self._note_running()

    # --- Processes ---

    def _running(self) -> set[int]:
        return {node for node in self._nodes if self._machines[node].process is not None}

    def _settled(self) -> set[int]:
        return {node for node in self._running() if self._now_s() >= self._settled_at_s[node]}

    def _note_running(self) -> None:
        self._truth.on_running(self._running())
        self._truth.note_sole_holders(self._running())
        self._directories.on_running(self._running())
        for node in self._truth.misled_nodes(self._running(), self._running()):
            self._foreign_lease_until_s[node] = self._now_s() + NOTICE_S

    def _start(self, nodes: Iterable[int]) -> None:
        starting = set(nodes) - self._running()
        self._note_emptied(starting)
        self._truth.on_starting(self._running(), starting)
        for node in sorted(starting):
            self._machines[node].start()
            self._settled_at_s[node] = self._now_s() + NOTICE_S
        self._note_running()

    def _kill(self, nodes: Iterable[int]) -> None:
        for node in sorted(self._running().intersection(nodes)):
            self._machines[node].kill()

    async def _stop(self, nodes: Iterable[int]) -> None:
        stopping = set(nodes)

        async def find_running() -> set[int]:
            return stopping & self._running()

        for node in sorted(stopping):
            self._machines[node].terminate()
        await self._require(find_running, "no exit after SIGTERM", FAST_POLL_INTERVAL_S)

    # --- Mistakes ---

    def _change_files(self, nodes: Iterable[int], change: Callable[[int], object]) -> None:
        with self._operator_access():
            for node in sorted(nodes):
                change(node)

    async def _harm(self, nodes: steps.Nodes, change: Callable[[int], None]) -> None:
        self._change_files(nodes, change)
        if self._running().intersection(nodes):
            await self._pause(NOTICE_S)

    def _note_emptied(self, stopped: Iterable[int]) -> None:
        if harmed := [node for node in stopped if self._truth.mounted[node].harms]:
            self._change_files(harmed, self._directories.note_if_emptied)

    async def _install_new_disk(self, node: int) -> None:
        self._kill([node])
        harms = self._truth.mounted[node].harms
        self._change_files([node], self._directories.exchange)
        if self._adapter.scenario.is_prepared:
            await self._adapter.prepare(self._machines[node])
        facts = self._truth.mounted[node]
        facts.content, facts.harms = Content.EMPTY, harms

    async def _replace_disks(self, nodes: steps.Nodes) -> None:
        async def is_unsafe(node: int) -> bool:
            return not await self._adapter.is_safe_to_stop(self._machines[node])

        if not await self._await_health():
            return
        for node in nodes:
            if self._adapter.layout.copies > 1 and self._adapter.must_serve(self._nodes - {node}):
                await self._require(partial(is_unsafe, node), "never safe", FAST_POLL_INTERVAL_S)
                self._truth.on_ready(self._nodes)
                await self._install_new_disk(node)
                self._start([node])
        await self._require(partial(self._find_unready, self._nodes), "no repair")
        await self._pause(NOTICE_S)

    async def _run_clone(self, node: int) -> None:
        if not await self._await_health():
            return
        clone = self._adapter.create_clone(self._machines[node])
        if clone.directory.exists():
            shutil.rmtree(clone.directory)
        self._directories.snapshot(node, clone.directory)
        clone.start()
        await asyncio.sleep(NOTICE_S)
        await self._write(self._adapter.keys, NOTICE_S)
        unready = await self._find_unready(self._nodes)
        assert not unready, f"disturbed by a clone: {unready}"
        if len(self._nodes) > 1 and node != self._adapter.layout.witness:
            reason = await self._adapter.find_unready_reason(clone)
            assert reason is not None, "false readiness: a clone is ready next to its original"
            await self._checker.read(clone, self._adapter.keys[0], set())
        clone.kill()

    async def _apply_special(self, step: steps.Special) -> None:
        if all(special.name != step.name for special in self._specials):
            self._specials.append(step)
            await self._adapter.apply_special(step.name, step.nodes)

    async def _undo(self, nodes: Iterable[int]) -> None:
        affected = [node for node in nodes if self._directories.can_undo(node)]
        await self._stop(affected)
        self._change_files(affected, self._directories.undo)
        self._note_running()
        await self._undo_specials(nodes)

    async def _undo_specials(self, nodes: Iterable[int]) -> None:
        for step in [step for step in self._specials if set(step.nodes).intersection(nodes)]:
            if await self._adapter.undo_special(step.name, step.nodes):
                self._specials.remove(step)
                if step.name in self._adapter.superseding_steps:
                    self._truth.note_possible_repair(set(step.nodes))

    async def _replace_cluster(self) -> None:
        await self._stop(self._nodes)
        paths = {node: self._directories.exchange(node).path for node in self._nodes}
        self._forget_cluster()
        self._directories.foreign = paths
        await self.form_cluster()

    # --- Checks ---

    @contextmanager
    def _operator_access(self) -> Iterator[None]:
        """Keep the changes to files within this block from being blamed on the nodes."""
        self._check_files()
        yield
        self._stored_values = self._directories.find_values()

    def _check_files(self) -> None:
        previous, self._stored_values = self._stored_values, self._directories.find_values()
        destroyed = (previous - self._stored_values) & self._checker.current_values()
        destroyed -= self._truth.forgotten_values(self._nodes)
        assert not destroyed, f"last copy destroyed: {sorted(destroyed)}"

    def _client_nodes(self) -> list[int]:
        """Return the running nodes whose responses must be correct."""
        self._note_running()
        misled = self._truth.misled_nodes(self._running(), self._settled())
        foreign = self._truth.select(self._running(), Content.OTHER_CLUSTER)
        misled |= {node for node in foreign if self._now_s() < self._foreign_lease_until_s[node]}
        return sorted(self._running() - misled - {self._adapter.layout.witness})

    async def _find_unready(self, nodes: Iterable[int]) -> dict[int, object]:
        find_reason = self._adapter.find_unready_reason
        reasons = {node: await find_reason(self._machines[node]) for node in sorted(nodes)}
        return {node: reason for node, reason in reasons.items() if reason is not None}

    async def _select_ready(self, nodes: set[int]) -> set[int]:
        return nodes - (await self._find_unready(nodes)).keys()

    async def _write(self, keys: Sequence[str], pause_s: float) -> None:
        nodes, running = self._client_nodes(), self._running()
        # Writes after an unnoticed rollback would create two histories, of which neither is right.
        if not nodes or self._truth.forgotten_values(running):
            keys = ()
        ready = await self._select_ready(self._truth.select(running, Content.OWN, Content.EMPTY))
        earlier_values = self._checker.acknowledged_values()
        await asyncio.gather(
            *(self._checker.write(self._machines[self._rng.choice(nodes)], key) for key in keys)
        )
        values = self._checker.acknowledged_values() - earlier_values
        self._truth.on_acknowledged(values, running, ready)
        await self._pause(pause_s)
        if pause_s >= NOTICE_S:
            for node in await self._select_ready(ready):
                self._truth.mounted[node].known_values |= values

    async def _pause(self, pause_s: float) -> None:
        """Wait, and then check the responses. A pause of 0 skips the check."""
        if pause_s:
            await asyncio.sleep(pause_s)
            checked = self._client_nodes()
            has_read_all = await self._read_all()
            ready = await self._select_ready(self._settled())
            if has_read_all:
                self._truth.on_correct_responses(ready.intersection(checked))
            self._truth.on_ready(ready)

    async def _read_all(self) -> bool:
        """Check every key on every node, and return whether all requests succeeded."""
        machines = [self._machines[node] for node in self._client_nodes()]
        read = partial(self._checker.read, forgotten=self._truth.forgotten_values(self._running()))
        keys = self._adapter.keys
        return all(await asyncio.gather(*(read(each, key) for each in machines for key in keys)))

    async def _require_quorum_to_serve(self) -> None:
        intact = self._truth.intact_nodes() & self._running()
        is_undisturbed = not (self._specials or self._truth.forgotten_values(self._running()))
        has_all_keys = self._truth.sole_holders <= intact
        if is_undisturbed and has_all_keys and self._adapter.must_serve(intact):
            await self._require(partial(self._find_unready, intact), "intact quorum unavailable")

    async def _await_health(self) -> bool:
        """Return whether all nodes are running and intact. If so, wait until they are ready."""
        if self._specials or self._directories.originals:
            return False
        if self._truth.intact_nodes() & self._running() != self._nodes:
            return False
        await self._require_quorum_to_serve()
        return True

    async def _poll(
        self, find_problem: Callable[[], Awaitable[object]], interval_s: float = NOTICE_S
    ) -> object:
        """Wait until `find_problem` returns a false value, and return its last result."""
        deadline_s = self._now_s() + RECOVERY_LIMIT_S
        while (problem := await find_problem()) and self._now_s() < deadline_s:  # noqa: ASYNC110 - virtual time
            await asyncio.sleep(interval_s)
        return problem

    async def _require(
        self,
        find_problem: Callable[[], Awaitable[object]],
        failure: str,
        interval_s: float = RETRY_INTERVAL_S,
    ) -> None:
        problem = await self._poll(find_problem, interval_s)
        assert not problem, f"{failure}: {problem}"

    # --- Recovery ---

    async def recover(self) -> None:
        """Undo all mistakes, apply the remedies that the limits allow, and check the result."""
        await self._undo(self._nodes)
        self._note_emptied(self._nodes - self._running())
        if not self._has_own_data():
            await self._replace_cluster()  # The operator has deleted all data.
            return
        refused = self._truth.select(self._nodes, Content.UNPREPARED, Content.OTHER_CLUSTER)
        for node in sorted(refused):
            await self._install_new_disk(node)
        problem = await self._poll(self._find_recovery_problem)
        displaced = self._directories.last_displaced.values()
        if problem and any(volume.facts.forgotten_values for volume in displaced):
            # Until it restarts, a node remembers what the abandoned history has seen of it.
            await self._stop(self._nodes)
            problem = await self._poll(self._find_recovery_problem)
        if problem and self._truth.may_need_operator():
            problem = await self._try_later_directories(problem)
        if problem and self._truth.may_need_operator() and self._directories.substitutes:
            substitutes = dict(self._directories.substitutes)
            await self._stop(substitutes)
            self._change_files(substitutes, lambda n: self._directories.exchange(n, substitutes[n]))
            problem = await self._poll(self._find_recovery_problem)
        for _ in self._nodes:
            if problem and self._truth.may_need_operator():
                self._truth.note_possible_loss()
                self._checker.excuse_loss()
                await self._adapter.accept_data_loss()
                problem = await self._poll(self._find_recovery_problem)
        assert not problem, f"no recovery: {problem}"
        self._check_files()
        self._check_salvage()
        if self._truth.may_have_lost_data and not self._has_own_data():
            await self._replace_cluster()  # Nothing was readable, so the operator started again.
            return
        if not self._client_nodes():
            # Limit 1 was only assumed. No data was lost, so the nodes must be the real cluster.
            self._truth.on_correct_responses(self._nodes)
            self._truth.on_ready(self._nodes)
            await self._require(self._find_recovery_problem, "no recovery")
        await self._require(self._find_unwritable_keys, "no recovery of writes")
        await self._require(self._find_recovery_problem, "no lasting recovery")

    def _has_own_data(self) -> bool:
        return bool(self._truth.select(self._nodes, Content.OWN) - {self._adapter.layout.witness})

    async def _try_later_directories(self, problem: object) -> object:
        """Return outdated nodes to substitutes whose repair may have ended between two checks.

        Undo that unless the cluster recovers. Return the remaining problem.
        """
        directories = self._directories
        reasons = await self._find_unready(directories.last_displaced)
        volumes = {
            node: directories.last_displaced[node]
            for node, reason in reasons.items()
            if "The data directory is outdated" in str(reason)
        }
        if volumes.keys() <= directories.substitutes.keys():
            return problem

        def exchange(node: int) -> None:
            volumes[node] = directories.exchange(node, volumes[node])
            if node in directories.substitutes:
                directories.substitutes[node] = volumes[node]

        for _ in range(2):
            await self._stop(volumes)
            self._change_files(volumes, exchange)
            if not (problem := await self._poll(self._find_recovery_problem)):
                break
        return problem

    async def _find_recovery_problem(self) -> object:
        if self._running() != self._nodes:
            self._start(self._nodes)
            await asyncio.sleep(NOTICE_S)
        await self._undo_specials(self._nodes)
        if unready := await self._find_unready(self._nodes):
            await self._adapter.apply_remedies()
            return unready
        return self._specials or (None if await self._read_all() else "reads fail")

    async def _find_unwritable_keys(self) -> list[str]:
        machine = self._machines[self._rng.choice(self._client_nodes())]
        return [key for key in self._adapter.keys if not await self._checker.write(machine, key)]

    def _check_salvage(self) -> None:
        if not self._directories.has_deleted_files:
            stored = self._stored_values & self._checker.current_values()
            salvaged = stored - self._checker.lost_values
            assert len(salvaged) >= self._adapter.min_salvaged_share * len(stored), (
                f"poor salvage: {len(salvaged)} of the {len(stored)} values in the files are served"
            )
