"""One node's whole decision: a requester for its clients, a directory for the keys it is home of.

How to drive it (node.py and the simulation do exactly this):

    step = Step(now_ms, wall_ms)
    machine.receive(step, source, incarnation, message)   # any number of inputs
    carry out `step` in the order that its docstring gives

Whatever the machine sends to its own member must come back through `receive`, like any other
message, after the log has been written: home and requester on one node follow the same rules.

A change of the members is, to everybody else, a restart of this node: a new durable epoch, no copy
of before is left, nothing is granted until nobody else can hold one (`adopt`). All that is proven
of restarts holds for it, and what was one node's to decide becomes another's while nobody decides.
"""

from collections.abc import Iterable
from typing import assert_never

from mesi_cache.core.cache.controller import Cache
from mesi_cache.core.counters import Counts
from mesi_cache.core.directory.applied import Applied
from mesi_cache.core.directory.controller import Directory
from mesi_cache.core.directory.idempotency import Retries, RetryRow
from mesi_cache.core.membership.change import Membership
from mesi_cache.core.membership.members import Members, founding
from mesi_cache.core.messages import (
    Backup,
    BackupAck,
    BackupRefused,
    Fetch,
    FetchAck,
    GetM,
    GetS,
    Grant,
    HandedOver,
    Head,
    Hello,
    Inv,
    InvAck,
    ListIs,
    Message,
    NoData,
    One,
    Page,
    Put,
    PutAck,
    Recall,
    Recalled,
    Renew,
    RenewAck,
    TakeHead,
    TakeOne,
    TakePage,
)
from mesi_cache.core.placement import Placement
from mesi_cache.core.records import Once, Outcome, Record
from mesi_cache.core.settings import Settings
from mesi_cache.core.step import Logged, Step


class Machine:
    """Pure: no clock, no chance, no input or output of its own."""

    def __init__(
        self,
        settings: Settings,
        members: list[str] | Placement | Members,
        epoch: int,
        *,
        applied: Iterable[tuple[str, int, int, Outcome | None]] = (),
        retries: Iterable[RetryRow] = (),
        grants_from_ms: float = 0.0,
        taken: Iterable[str] = (),
    ) -> None:
        """`epoch` is the durable start counter: it must be above every earlier one of this member.
        `applied`, `retries`, `grants_from_ms` and `taken` restore a home (see the classes)."""
        self.settings, self._me = settings, settings.me
        self.epoch = epoch
        if isinstance(members, Members):
            agreed, self.placement = members, Placement(list(members.names))
        else:
            self.placement = members if isinstance(members, Placement) else Placement(members)
            agreed = founding(tuple(self.placement.members))
        self.membership = Membership(settings.me, agreed, settings.resend_ms, taken)
        self.counts = Counts()
        self.incarnations: dict[str, int] = {settings.me: epoch}
        self.names: dict[str, str] = {}  # members' ids, for people; whoever drives it fills it
        self.cache = Cache(settings, self.placement, epoch, self.counts, self.incarnations)
        restored = Applied()
        for row in applied:
            restored.restore(*row)
        self.directory = Directory(
            settings,
            epoch,
            self.counts,
            self.incarnations,
            self.names,
            restored,
            Retries(retries),
            grants_from_ms,
            self._others(agreed),
        )

    def _others(self, members: Members) -> list[str]:
        """Who may hold copies that we granted, or that somebody granted who is lost."""
        return sorted({*members.names, *members.before} - {self.settings.me})

    def receive(self, step: Step, source: str, incarnation: int, message: Message) -> None:
        """Take in what `source` (a member, in its life number `incarnation`) has sent."""
        known = self.incarnations.get(source, 0)
        if incarnation < known:
            return  # from before its restart
        if incarnation > known:
            self.incarnations[source] = incarnation
            self.directory.member_restarted(step, source)
            self.cache.home_restarted(step, source, incarnation)
        # In order of frequency: the first that fits is taken.
        match message:
            case Backup():
                self.directory.on_backup(step, source, message)
            case BackupAck():
                self.cache.on_backup_ack(step, source, message)
            case GetS() | GetM():
                self._on_request(step, source, incarnation, message)
            case Grant():
                self.cache.on_grant(step, source, message)
            case Inv():
                self.cache.on_inv(step, source, message)
            case InvAck():
                self.directory.on_inv_ack(step, source, message)
            case Fetch():
                self.cache.on_fetch(step, source, message)
            case FetchAck():
                self.directory.on_fetch_ack(step, source, message)
            case Put():
                self.directory.on_put(step, source, message)
            case PutAck():
                self.cache.on_put_ack(step, source, message)
            case Renew():
                self.directory.on_renew(step, source, message)
            case RenewAck():
                self.cache.on_renew_ack(step, source, incarnation, message)
            case BackupRefused():
                self.cache.on_backup_refused(step, source, message)
            case NoData():
                self.cache.on_no_data(step, source, message)
            case Recall():  # what it granted before went when we heard of its new epoch
                step.send.append((source, Recalled(incarnation)))
            case Recalled():
                self.directory.on_recalled(step, source, message)
            case ListIs() | HandedOver() | TakeHead() | TakeOne() | TakePage():
                self._on_member(step, source, message)
            case Head() | One() | Page():
                self._on_old_home(step, source, message)
            case Hello():
                pass
            case _:
                assert_never(message)

    def _on_member(
        self, step: Step, source: str, message: ListIs | HandedOver | TakeHead | TakeOne | TakePage
    ) -> None:
        membership = self.membership
        match message:
            case ListIs(members):
                membership.on_list(step, source, members)
            case HandedOver():
                membership.on_handed_over(step, source, message)
            case TakeHead(version):
                if self._sealed(step, version):
                    applied = tuple(self.directory.applied.rows())
                    step.send.append(
                        (source, Head(version, applied, self.directory.retries.rows()))
                    )
            case TakeOne(version) | TakePage(version):
                if self._sealed(step, version):
                    step.hand_over.append((source, message))

    def _sealed(self, step: Step, version: int) -> bool:
        """Is it certain that what we were home of before list `version` changes here no more, and
        that nobody holds a copy of it? Otherwise whoever wants it asks again."""
        return (
            version == self.membership.members.version
            and step.now_ms >= self.directory.grants_from_ms
        )

    def _on_old_home(self, step: Step, source: str, message: Head | One | Page) -> None:
        match message:
            case Head() if self.membership.on_head(step, source, message):
                # Logged, so that they are there as long as what they belong to.
                for member, floor, operation_id, outcome in message.applied:
                    self.directory.applied.restore(member, floor, operation_id, outcome)
                    step.log.append(Logged("", None, member, operation_id, floor, outcome))
                for name, print, until_ms, outcome in message.retries:
                    self.directory.retries.restore(name, print, until_ms, outcome)
                    once = Once(name, print)
                    step.log.append(
                        Logged("", None, outcome=outcome, once=once, once_until_ms=until_ms)
                    )
            case One(_, key, record) if self.membership.fetched(message):
                self.directory.loaded(step, key, record)
            case Page():
                self.membership.on_page(step, source, message)
            case _:
                pass  # it was asked for twice

    def _on_request(self, step: Step, source: str, incarnation: int, message: GetS | GetM) -> None:
        if isinstance(message, GetM) and message.epoch != self.epoch:
            step.send.append((source, Hello()))  # it asks again, of this epoch
        elif source in self.placement.member_set and self.placement.home(message.key) == self._me:
            self.directory.on_request(step, source, incarnation, message)
        else:  # one of us knows an older list, and is told
            self.membership.compare(step, source)

    def loaded(self, step: Step, key: str, record: Record | None) -> None:
        """Main memory's answer to `Step.load`."""
        self.directory.loaded(step, key, record)

    def load_failed(self, step: Step, key: str, reason: str) -> None:
        """Main memory does not answer to `Step.load` now."""
        self.directory.load_failed(step, key, reason)

    def not_here(self, step: Step, key: str) -> None:
        """Main memory has no record of `key`, which `Step.load` has asked for, and somebody else
        may (`membership.source_of` names him)."""
        why = self.membership.fetch(step, key)
        if why:
            self.directory.load_failed(step, key, why)

    def page_stored(self, step: Step, source: str, page: Page) -> None:
        """What `Step.take_over` has brought is durable."""
        self.membership.page_stored(step, source, page)

    def begins_again(self, members: Members) -> bool:
        """Does this list change whose the keys are? Else it says that a change has ended."""
        return bool(members.before) or members.names != self.membership.members.names

    def adopt(self, step: Step, members: Members, epoch: int) -> None:
        """`Step.adopt` is durable, and so is `epoch`, a new one if the machine `begins_again`."""
        old, begins = self.membership.members, self.begins_again(members)
        self.membership.adopt(step, members)
        if not begins:
            return
        self.placement = Placement(list(members.names))
        self.epoch = self.incarnations[self.settings.me] = epoch
        granted = self.settings.me in old.names
        until_ms = max(
            self.directory.grants_from_ms,
            step.now_ms + self.settings.lease_ms if granted or members.lost else 0.0,
        )
        may_hold = {*self._others(old), *self._others(members)}
        self.directory.begin_again(epoch, until_ms, sorted(may_hold))
        self.cache.begin_again(step, self.placement)

    def tick(self, step: Step) -> None:
        """Do what is due at `step.now_ms`."""
        self.cache.tick(step)
        self.directory.tick(step)
        for key in self.membership.tick(step, self.settings.store_ms):
            source = self.membership.source_of(key)
            self.directory.load_failed(step, key, f"{source} does not hand it over")

    def leave(self, step: Step, most: int) -> None:
        """Give back up to `most` lines: their homes then need not wait for our lease."""
        self.cache.surrender(step, most)

    def next_tick_ms(self) -> float:
        """When `tick` must be called next, at the latest (infinity: not before another input)."""
        return min(
            self.cache.next_tick_ms(), self.directory.next_tick_ms(), self.membership.next_tick_ms()
        )
