"""Random scenarios.

A scenario consists of up to three episodes. Each has one mistake, some operation with that mistake,
and possibly its correction. A mistake that is not corrected overlaps with the later episodes.
"""

from collections.abc import Iterator
from random import Random

from testkit.mistakes import steps
from testkit.mistakes.adapter import Adapter
from testkit.mistakes.steps import NOTICE_S, Harm, Nodes, Scenario, Source, Step


def generate(adapter_class: type[Adapter], seed: int) -> Scenario:
    """Return the scenario of a seed."""
    rng, layouts = Random(f"mistakes {seed}"), adapter_class.layouts
    (name,) = rng.choices(list(layouts), [layout.weight for layout in layouts.values()])
    generator = _Generator(adapter_class, layouts[name].size, rng)
    return Scenario(name, generator.draw_steps(), is_prepared=rng.random() < 0.2, seed=seed)


class _Generator:
    def __init__(self, adapter_class: type[Adapter], size: int, rng: Random) -> None:
        self._adapter_class = adapter_class
        self._all = tuple(range(size))
        self._rng = rng
        self._earlier_cluster: list[Step] = []

    def draw_steps(self) -> tuple[Step, ...]:
        episodes = [step for _ in range(self._rng.randint(1, 3)) for step in self._episode()]
        return (*self._earlier_cluster, *episodes)

    def _episode(self) -> Iterator[Step]:
        rng, nodes = self._rng, self._draw_nodes()
        if self._chance(0.25):  # Some nodes miss writes, or only restart.
            absent = self._draw_nodes()
            yield self._stop(absent)
            yield from self._start(absent) if self._chance(0.4) else [steps.Write()]
        mistakes = {self._mount: 10, self._harm: 7, self._replace_disks: 1, self._clone: 1}
        if self._adapter_class.special_steps:
            mistakes[self._special] = 2
        yield from rng.choices(list(mistakes), list(mistakes.values()))[0](nodes)
        if self._chance(0.8):
            yield self._write()
        if self._chance(0.3):  # The cluster has to rely on other nodes than before.
            yield self._stop(stopped := self._draw_nodes())
            yield from self._start(self._others(stopped))
            yield self._write()
        if self._chance(0.6):
            for group in self._split(nodes):
                yield from self._while_stopped(group, steps.Undo(group))
            yield self._write()
        if self._chance(0.5):
            yield steps.Start(self._all)

    def _mount(self, nodes: Nodes) -> Iterator[Step]:
        source = self._rng.choice((*Source, Source.EMPTY, Source.SNAPSHOT))
        if source in (Source.OLD_COPY, Source.SNAPSHOT):
            copy = steps.TakeCopy(nodes)
            yield from self._while_stopped(nodes, copy) if self._chance(0.3) else [copy]
            yield self._write()
        elif source is Source.OTHER_CLUSTER:
            has_special = self._adapter_class.special_steps and self._chance(0.4)
            specials = self._special(nodes) if has_special else ()
            self._earlier_cluster = [*specials, steps.NewCluster()]
        for group in self._split(nodes):
            yield from self._while_stopped(group, steps.Mount(group, source))

    def _harm(self, nodes: Nodes) -> Iterator[Step]:
        harm = self._rng.choice((*Harm, Harm.COMPRESS, None))
        pattern = self._rng.choice(self._adapter_class.file_patterns)
        step = steps.HarmFiles(nodes, harm, pattern) if harm else steps.DeleteAll(nodes)
        if self._chance(0.6):
            yield from self._while_stopped(nodes, step)
        else:
            yield from (step, self._write())
            if self._chance(0.7):
                yield from self._while_stopped(nodes)

    def _replace_disks(self, nodes: Nodes) -> Iterator[Step]:
        yield steps.ReplaceDisks(nodes)

    def _clone(self, nodes: Nodes) -> Iterator[Step]:
        yield steps.Clone(nodes[0])

    def _special(self, nodes: Nodes) -> Iterator[Step]:
        yield steps.Special(nodes, self._rng.choice(self._adapter_class.special_steps))
        yield steps.Start(nodes)

    def _while_stopped(self, nodes: Nodes, *changes: Step) -> Iterator[Step]:
        stopped = self._all if self._chance(0.3) else nodes
        yield self._stop(stopped)
        yield from changes
        yield from self._start(stopped)

    def _start(self, nodes: Nodes) -> Iterator[Step]:
        if len(nodes) > 1 and self._chance(0.4):
            first = self._rng.sample(nodes, self._rng.randrange(1, len(nodes)))
            yield steps.Start(tuple(first), self._rng.choice((NOTICE_S, 6.0)))
            if self._chance(0.2):
                return
        if nodes:
            yield steps.Start(nodes, self._rng.choice((0.1, NOTICE_S, NOTICE_S, 6.0)))

    def _stop(self, nodes: Nodes) -> Step:
        return steps.Stop(nodes) if self._chance(0.5) else steps.Kill(nodes)

    def _write(self) -> Step:
        return steps.Write(0.0 if self._chance(0.15) else NOTICE_S)

    def _split(self, nodes: Nodes) -> list[Nodes]:
        """Return the nodes as one group, or one by one."""
        return [(node,) for node in nodes] if self._chance(0.3) else [nodes]

    def _draw_nodes(self) -> Nodes:
        count = self._rng.choice((1, 1, 2, len(self._all)))
        return self._all if count >= len(self._all) else tuple(self._rng.sample(self._all, count))

    def _others(self, nodes: Nodes) -> Nodes:
        return tuple(node for node in self._all if node not in nodes)

    def _chance(self, probability: float) -> bool:
        return self._rng.random() < probability
