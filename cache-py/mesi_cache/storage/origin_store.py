"""A backing store that combines an external origin with a local SQLite file.

The origin holds only values. The local file holds each key's version, expiry time and value digest.
If the origin returns a value with an unknown digest, another application has written it, and it
gets a new version. A version therefore never refers to two values. The number of digests is
bounded, and removed ones raise the version floors (see `store.py`).

A write that the origin has not accepted is *pending*. It is stored durably in the file, served from
there, and retried independently of other keys, so neither an outage nor one failing key blocks the
rest. In two cases, a write stays in the file even after the origin has accepted it:

* An earlier write of the key timed out or lost its connection, so it may still arrive and overwrite
  the newer value. The store checks the key periodically for `LATE_WRITE_WINDOW_MS`. If it finds one
  of its own earlier values, it writes the newer one again. It leaves other values alone.
* With `--fsync=always`, the origin may lose the write in a crash or evict it. Old values that
  reappear after a rollback would look like another application's writes. Each write-back therefore
  ends with an increasing *marker*, and all writes after the origin's last marker are sent again.

A write that the origin rejects permanently, for example with HTTP 405, stays in the file, and the
key is read from the file from then on.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field, replace

from mesi_cache.core.records import Record
from mesi_cache.storage.origins import Change, Held, Origin, Refused, Taken, digest
from mesi_cache.storage.sqlite_store import NEVER_MS, FileStore, Known, Owed, Sent, SqliteFile
from mesi_cache.storage.store import RESERVED, Loaded, Saving, StoreUnavailable

log = logging.getLogger(__name__)

PUT_CHUNK = 500
LATE_MS = 300_000
AGAIN_MS = (1_000, 60_000)
LAG_S = 5.0  # By then, a write-through request has already timed out.
HANGS_S = 1.0
FOREVER = float("inf")
NOTHING = b""  # Stands for an absent value in sets of digests.

Values = Mapping[str, Held | StoreUnavailable | None]


class OriginStore(FileStore):
    """A `Store` whose values are held by an `Origin`."""

    def __init__(
        self,
        origin: Origin,
        file: SqliteFile,
        reader: ThreadPoolExecutor,
        writer: ThreadPoolExecutor,
        *,
        owner: str = "",
        careful: bool = False,
        logged: Iterable[tuple[str, Record]] = (),
    ) -> None:
        """Initialize the store.

        Args:
            origin: The external store.
            file: The local file for versions and pending writes.
            reader: The executor that reads the file.
            writer: The executor that writes the file.
            owner: This member's name.
            keep_until_durable: Keep each write locally for as long as the origin could lose it.
            logged: Records recovered from the write log. The previous run may have sent them.
        """
        self.trouble = ""
        super().__init__(file, reader, writer)
        self._origin = origin
        self._owner = owner
        self._careful = careful
        self._met = False
        self._meeting = asyncio.Lock()
        self._hangs_until_s = 0.0  # Set after a slow failure.
        self._checked = False
        self._losses = 0  # Times that the origin has reverted to older data.
        self._refused = ""
        self._said = ""
        self._waiting: dict[str, float] = {}  # Key -> when it became pending.
        # Writes that may have been sent but are not recorded in the file, because the previous run
        # crashed or a `save` did not complete.
        self._on_their_way: dict[str, dict[bytes, int]] = {}
        for key, record in logged:
            self._note_sent(key, record, int(time.time() * 1000))

    def _note_sent(self, key: str, record: Record, now_ms: int) -> None:
        self._on_their_way.setdefault(key, {})[digest(record.value) or NOTHING] = now_ms + LATE_MS

    @property
    def _keep_ms(self) -> float:
        return self._origin.keep_ms if self._careful else 0.0

    @property
    def warnings(self) -> Sequence[str]:
        """The origin's durability warnings, and any failures of individual writes."""
        waits = (
            f"writes are waiting for the store: {self._said}" if self.owed and self._said else ""
        )
        return [*self._origin.warnings, *filter(None, (self._refused, waits))]

    @property
    def owed(self) -> int:
        """The number of writes that the origin has not accepted yet."""
        return self._file.owed_count

    @property
    def due(self) -> bool:
        """Whether the origin must be probed or a pending write is due."""
        return (
            bool(self.trouble) or not self._checked or self._file.owed_next_ms <= time.time() * 1000
        )

    @property
    def lags(self) -> bool:
        """Whether a write from the last `MAX_LAG_S` seconds has not been accepted yet."""
        now_s = time.monotonic()
        self._waiting = {key: at for key, at in self._waiting.items() if now_s - at < LAG_S}
        return bool(self._waiting)

    # --- Reading ---

    async def load(self, keys: Sequence[str]) -> Sequence[Loaded]:
        """Return the records of `keys`, from the local file or else from the origin."""
        losses = self._losses
        here, owed = await self._read(self._look_here, keys)
        certain = {key for key in here if key not in owed or not owed[key].taken}
        elsewhere = [key for key in keys if key not in certain and not key.startswith(RESERVED)]
        values = await self._ask(elsewhere, owed)
        if self._losses != losses:
            return await self.load(keys)
        # Read the floors after the origin, because registering with it can raise them.
        known, floors = await self._read(self._look_beside, keys)
        found: dict[str, Loaded] = {key: Record(None, floor) for key, floor in floors.items()}
        found |= {key: record for key, record in here.items() if key in certain}
        news: list[tuple[str, Known]] = []
        for key, held in values.items():
            before = known.get(key) or Known(floors.get(key, 0), None, 0)
            mine = owed.get(key)
            if isinstance(held, StoreUnavailable):
                found[key] = held
            elif mine is not None and self._is_ours(mine, held):
                found[key] = mine.record
            else:
                if mine is not None:
                    before = Known(mine.record.version, digest(mine.record.value), 0)
                found[key], learned = _seen(before, held)
                if learned is not None:
                    news.append((key, learned))
        if news:
            await self._write(self._file.learn, news)
        return [found.get(key) for key in keys]

    def _look_here(self, keys: Sequence[str]) -> tuple[dict[str, Record], dict[str, Owed]]:
        here = self._file.rows(keys)
        return here, self._file.owed(list(here)) if here else {}

    def _look_beside(self, keys: Sequence[str]) -> tuple[dict[str, Known], dict[str, int]]:
        # Read the floors last. A version that was removed in between is already in its floor.
        return self._file.known(keys), self._file.floors(keys)

    async def _ask(self, keys: Sequence[str], owed: Mapping[str, Owed]) -> Values:
        if not keys:
            return {}
        began_s = time.monotonic()
        if began_s < self._hangs_until_s:
            return dict.fromkeys(keys, StoreUnavailable(self.trouble))
        try:
            await self._meet()
            values = await self._origin.get(keys)
            await self._note(values)
            if not owed.keys().isdisjoint(keys):
                await self._check_mark()
        except StoreUnavailable as e:
            self.trouble = str(e)
            values = [e] * len(keys)
        if self.trouble and time.monotonic() - began_s > HANGS_S:
            self._hangs_until_s = time.monotonic() + HANGS_S
        if self._file.of_first_release:  # A missing TTL at the origin does not rule out an expiry.
            values = [
                Held(v.value, v.left_ms or None) if isinstance(v, Held) else v for v in values
            ]
        return dict(zip(keys, values, strict=True))

    async def _check_mark(self) -> None:
        """Schedule lost writes again if the origin has reverted to older data."""
        given = self._file.mark
        if self._keep_ms and given and (mark := await self._origin.mark(self._owner)) < given:
            log.warning("the store has lost its latest writes: writing them again")
            await self._write(self._file.owe_again, mark)
            self._losses += 1

    def _is_ours(self, owed: Owed, held: Held | None) -> bool:
        """Return whether the origin has one of this node's writes, or has lost the value."""
        there = digest(held.value) if held is not None else None
        if there is None and owed.record.value is not None and self._careful:
            return True
        sent = {each for each, _ in owed.sent}
        return there == digest(owed.record.value) or (there or NOTHING) in sent

    # --- Writing ---

    async def save(self, saving: Saving) -> None:
        """Send `batch` and any due retries to the origin, and record the result locally."""
        now_ms = int(saving.wall_ms)
        mine = [(key, r) for key, r in saving.records if key.startswith(RESERVED)]
        theirs = {key: r for key, r in saving.records if not key.startswith(RESERVED)}
        away = await self._is_away()
        due, known, overdue = await self._read(self._look_due, saving.wall_ms, theirs)
        tasks = dict(due)
        for key, record in theirs.items():
            before = due.get(key)
            sent = before.sent if before is not None else ()
            if before is not None and before.taken:  # The origin has the previous value until then.
                sent += ((digest(before.record.value) or NOTHING, 0),)
            tasks[key] = Owed(record, False, 0, now_ms, sent)
        for key in tasks.keys() & self._on_their_way.keys():
            sent = (*tasks[key].sent, *self._on_their_way[key].items())
            tasks[key] = replace(tasks[key], sent=sent)
        settled = _Settled(mine)
        removed: list[str] = []
        if away:
            settled.owed = [(key, _later(task, now_ms)) for key, task in tasks.items()]
        else:
            put = await self._look_again(tasks, settled, now_ms)
            await self._put(put, known, settled, now_ms)
            removed = await self._remove(overdue, now_ms)
        kept = Saving(settled.here, saving.applied, saving.retries, saving.wall_ms)
        await self._write(
            self._file.save_known, kept, settled.known, settled.owed, removed, settled.mark
        )
        for key in tasks:
            self._on_their_way.pop(key, None)
        self._note_waiting(theirs, settled)

    async def _is_away(self) -> bool:
        try:
            await self._meet()
            if self.trouble or not self._checked:
                self._checked = True
                await self._origin.check()
                self.trouble = ""
            await self._check_mark()
        except StoreUnavailable as e:
            self.trouble = str(e)
            return True
        return False

    def _look_due(
        self, wall_ms: float, changing: Mapping[str, Record]
    ) -> tuple[dict[str, Owed], dict[str, Known], dict[str, Known]]:
        """Read the local state that a save needs.

        Returns:
            The pending writes of keys that are due or in `changed`, the origin versions of keys
            that are being deleted because they expired, and origin values that expired long ago.
        """
        file = self._file
        due = file.owed_now(wall_ms, PUT_CHUNK) | file.owed(list(changing))
        records = {key: each.record for key, each in due.items()} | dict(changing)
        known = file.known([key for key, record in records.items() if _ran_out(record)])
        overdue = file.known_overdue(wall_ms)
        return due, known, {key: each for key, each in overdue.items() if key not in changing}

    async def _look_again(
        self, tasks: Mapping[str, Owed], settled: _Settled, now_ms: int
    ) -> dict[str, Owed]:
        """Check the accepted writes against the origin. Return the writes that must be sent."""
        put = {key: task for key, task in tasks.items() if not task.taken}
        values = await self._ask([key for key in tasks if key not in put], {})
        for key, held in values.items():
            owed = tasks[key]
            if isinstance(held, StoreUnavailable):
                settled.owed.append((key, _later(owed, now_ms)))
            elif not self._is_ours(owed, held):  # Keep another application's write.
                before = Known(owed.record.version, digest(owed.record.value), 0)
                settled.known.append((key, _seen(before, held)[1] or before))
            elif digest(held.value if held else None) != digest(owed.record.value):
                log.warning("the store has lost the newest value of %s: writing it again", key)
                put[key] = owed
            else:
                self._taken(key, owed, settled, now_ms)
        return put

    async def _put(
        self, tasks: Mapping[str, Owed], known: Mapping[str, Known], settled: _Settled, now_ms: int
    ) -> None:
        changes = [self._change(key, task, known.get(key), now_ms) for key, task in tasks.items()]
        for key, task in tasks.items():
            self._note_sent(key, task.record, now_ms)
        answers: list[Taken] = []
        for start in range(0, len(changes), PUT_CHUNK):  # Each chunk has its own timeout.
            answers += await self._origin.put(changes[start : start + PUT_CHUNK])
        if self._keep_ms and None in answers:
            settled.mark = max(now_ms, self._file.mark + 1)
            with suppress(StoreUnavailable):  # Without the marker, these writes will be sent again.
                await self._origin.set_mark(self._owner, settled.mark)
        for (key, task), answer in zip(tasks.items(), answers, strict=True):
            if isinstance(answer, Refused):
                self._note_refusal(key, answer)
                settled.here.append((key, task.record))
            elif isinstance(answer, StoreUnavailable):
                self._note_failure(key, answer)
                this = ((digest(task.record.value) or NOTHING, now_ms + LATE_MS),)
                late = task.sent + (this if answer.late else ())
                settled.owed.append((key, _later(replace(task, sent=late), now_ms)))
            else:
                self._taken(key, task, settled, now_ms)
        await self._note(answers)

    def _taken(self, key: str, task: Owed, settled: _Settled, now_ms: int) -> None:
        """Complete a write that the origin has accepted, or schedule a later check."""
        record = task.record
        sent = tuple(each for each in task.sent if each[1] > now_ms)
        keep_ms = 0.0 if _ran_out(record) else self._keep_ms
        if task.taken and keep_ms < FOREVER:
            keep_ms = 0.0  # The value was just verified after the loss window.
        if not sent and not keep_ms:
            found = digest(record.value)
            known = Known(record.version, found, record.expires_ms if found else 0)
            settled.known.append((key, known))
            return
        tries = task.tries + 1 if task.taken else 0
        again_ms = now_ms + _pause_ms(tries) if sent else NEVER_MS + (settled.mark or now_ms)
        if keep_ms < FOREVER:
            again_ms = max(again_ms if sent else 0, now_ms + int(keep_ms))
        settled.owed.append((key, Owed(record, True, tries, again_ms, sent)))

    def _change(self, key: str, task: Owed, known: Known | None, now_ms: int) -> Change:
        record = task.record
        if _ran_out(record):
            return self._removal(key, known, task.sent, now_ms)
        left_ms = max(1, record.expires_ms - now_ms) if record.expires_ms else 0
        return Change(key, record.value, left_ms)

    def _removal(self, key: str, known: Known | None, sent: Sequence[Sent], now_ms: int) -> Change:
        """Build the delete for an expired value, sparing any write by another application.

        Such a write has a different value, or the same value with a later expiry time.
        """
        ours, left_ms = {each for each, _ in sent}, 0
        if known is not None and known.digest is not None:
            ours.add(known.digest)
            if known.expires_ms and not sent and not self._file.of_first_release:
                left_ms = max(0, known.expires_ms - now_ms) + int(LAG_S * 1000)
        return Change(key, None, left_ms, frozenset(ours - {NOTHING}))

    async def _remove(self, overdue: Mapping[str, Known], now_ms: int) -> list[str]:
        """Delete expired values from the origin. Return the keys that need no further work."""
        changes = [
            self._removal(key, known, (), now_ms)
            for key, known in overdue.items()
            if known.digest is not None
        ]
        answers = await self._origin.put(changes) if changes else []
        kept = {c.key for c, answer in zip(changes, answers, strict=True) if answer is not None}
        return [key for key in overdue if key not in kept]

    def _note_waiting(self, asked: Iterable[str], settled: _Settled) -> None:
        untaken = {key for key, each in settled.owed if not each.taken}
        taken = {key for key, _ in (*settled.here, *settled.owed, *settled.known)} - untaken
        now_s = time.monotonic()
        self._waiting = {key: at for key, at in self._waiting.items() if key not in taken}
        self._waiting |= dict.fromkeys(untaken.intersection(asked), now_s)

    # --- Registration and error reporting ---

    async def _meet(self) -> None:
        """Register with the origin once per run, before any other request."""
        async with self._meeting:
            if self._met:
                return
            before = await self._origin.meet(self._owner)
            for warning in self._origin.warnings:
                log.warning("%s", warning)
            if not self._file.met:
                if before:
                    log.warning(
                        "the store knows this node, but its data directory is new: starting at "
                        "higher versions so that none is reused"
                    )
                versions_from = int(time.time() * 1000) if before else 0
                await self._write(self._file.meet, versions_from)
            self._met = True

    async def _note(self, answers: Sequence[object]) -> None:
        """If every request failed, probe the origin to tell an outage from per-key errors."""
        failed = [answer for answer in answers if isinstance(answer, StoreUnavailable)]
        if len(failed) < len(answers):
            self.trouble = ""
        elif failed:
            try:
                await self._origin.check()
                self.trouble = ""
            except StoreUnavailable:
                self.trouble = self.trouble or str(failed[0])

    def _note_refusal(self, key: str, answer: Refused) -> None:
        if not self._refused:
            self._refused = f"the store rejected {key} ({answer}): keeping it in the data directory"
            log.warning("%s", self._refused)

    def _note_failure(self, key: str, answer: StoreUnavailable) -> None:
        if str(answer) != self._said:  # Log each reason only once in a row.
            self._said = str(answer)
            log.warning("cannot write %s to the store, will retry: %s", key, answer)

    async def stop(self) -> None:
        """Close the connections to the origin."""
        await self._origin.stop()


@dataclass(slots=True)
class _Settled:
    """The keys of one save, grouped into local only, pending, and stored at the origin."""

    here: list[tuple[str, Record]]
    owed: list[tuple[str, Owed]] = field(default_factory=list)
    known: list[tuple[str, Known]] = field(default_factory=list)
    mark: int = 0  # The marker that was sent after these writes.


def _seen(before: Known, held: Held | None) -> tuple[Record, Known | None]:
    """Return the record for an origin value, and its new version if the value changed."""
    if held is None:
        news = None if before.digest is None else Known(before.version + 1, None, 0)
        return Record(None, (news or before).version), news
    found, expires_ms = digest(held.value), 0
    if held.left_ms is None:
        expires_ms = before.expires_ms if found == before.digest else 0
    elif held.left_ms:
        expires_ms = int(time.time() * 1000) + held.left_ms
    news = None if found == before.digest else Known(before.version + 1, found, expires_ms)
    return Record(held.value, (news or before).version, expires_ms), news


def _ran_out(record: Record) -> bool:
    """Return whether `record` is the tombstone of an expired value."""
    return record.value is None and record.expires_ms > 0


def _later(task: Owed, now_ms: int) -> Owed:
    return replace(task, tries=task.tries + 1, again_ms=now_ms + _pause_ms(task.tries))


def _pause_ms(tries: int) -> int:
    return min(AGAIN_MS[0] << min(tries, 6), AGAIN_MS[1])
