"""A partition at its leader: turns operations into records to store, and stored records into
answers.

```
operation ──▶ produce/settle/…  ──▶ drafts ──batch───▶ (the replication proposes and stores) ─┐
                    │                                                                         │
                    └─▶ an Answer at once                   answers ◀── committed(upto) ◀─────┘
```

Pure. Whoever asks gives a `token`; the answer comes back at once or later in `finished`. An answer
of None means: not the leader any more, nothing was done, ask elsewhere. Lives for one epoch.

A produce stores its messages in runs of those that are alike, then its dedupe marks. The dedupe
window knows what was produced within the last five minutes.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import assert_never

import msgspec

from message_queue.core.delivery.backlog import IndexChunk, IndexView
from message_queue.core.delivery.dedupe import DedupeWindow, Mark, count_new
from message_queue.core.delivery.in_flight import Grant, decode_leases, encode_leases
from message_queue.core.delivery.leasing import SLICE
from message_queue.core.delivery.message import (
    DEDUPE_WINDOW_MS,
    DONE,
    EXHAUSTED,
    EXPIRED,
    DedupeMark,
    Entry,
    MessageMeta,
    Settings,
    Verdict,
    decode_meta,
    entry_of,
    parse_receipt,
)
from message_queue.core.delivery.partition_queues import PartitionQueues
from message_queue.core.delivery.proposals import (
    Configuring,
    Intake,
    LsnSpans,
    Metas,
    ProduceRequest,
    Proposal,
    Purging,
    Settling,
    singly,
)
from message_queue.core.ids import id_bytes, ids_of, message_id, pack_lsn
from message_queue.core.operations import (
    ONE_ACKED,
    Answer,
    Configure,
    Extend,
    Nack,
    Produce,
    Purge,
    Results,
    Settle,
    SettledRuns,
    SettleRuns,
    refusal,
    unknown_outcome,
)
from message_queue.core.replication import Draft, SetDraft

SETTINGS_KEY = "queue/"
NOTE_KEY = "note/"
INTAKE_BYTES = 64 * 1024
"""Produces join each other up to so much; batches are cut between intakes."""
MARK_BYTES = 500
"""About what an id in the dedupe window takes in memory (measured)."""
MARKS_PER_ENTRY = 2
"""So many ids of the dedupe window are purged in the time of one entry."""
_CREATED = b'{"id":"%b","queue":%b,"status":"created"%b}'
_IN_DOUBT = unknown_outcome("Owner changed before the answer")
_json = msgspec.json.Encoder()
_msgpack = msgspec.msgpack.Encoder()
_settings_decoder = msgspec.json.Decoder(Settings)


class PartitionMachine:
    """`covers(lsn)`: whether the replication's context covers it (then it was issued).
    `index_view`: what the disk knows of messages that are not in memory; None: all of them are."""

    def __init__(
        self,
        partition: int,
        epoch: int,
        covers: Callable[[int], bool],
        index_view: IndexView | None = None,
    ) -> None:
        self.partition = partition
        self.epoch = epoch
        self.queues = PartitionQueues(epoch, index_view)
        self.keep_bodies = True
        """Whether what is stored now keeps its body in memory; else it is on disk only."""
        self.finished: list[tuple[int, Answer | None]] = []
        self.grants: list[Grant] = []
        self.dead_letters: list[Entry] = []
        """Exhausted messages: to be stored at their dead letter queue, then `remove`d."""
        self.window = DedupeWindow()
        """Ids that were used, by messages that are stored or about to be."""
        self.batched = 0
        """Operations that wait to be proposed, about; 0: none."""
        self.batched_bytes = 0
        """Their bodies."""
        self.storing_bytes = 0
        """Bodies batched or proposed; the node's backpressure."""
        self.assigned = 0
        """The last seq that a batch was given."""
        self._covers = covers
        self._metas = Metas()
        self._batched: list[Proposal] = []
        self._proposed: deque[tuple[int, Proposal]] = deque()
        """Each with the seq at which it is done, in that order."""
        self._storing: dict[str, int] = {}
        """Messages batched or proposed, by queue (for `max_length`)."""
        self.half_done: set[int] = set()
        """Tokens of purges of which a slice is stored: nobody may say that nothing was done."""
        self._upto = 0
        self._leases_sent = 0

    # ── takeover ────────────────────────────────────────────────────────────────────────────────

    def restore(
        self,
        held: Iterable[tuple[int, bytes, int]],
        settings: Mapping[str, bytes],
        leases: bytes,
        now_ms: int,
    ) -> list[str]:
        """Rebuild from what is stored: (LSN, meta, body_bytes) in the order of LSNs, settings by
        key, and the last leader's leases. Returns what could not be read, as sentences."""
        unreadable = self.restore_settings(settings, now_ms)
        unreadable += self.restore_messages(held, now_ms)
        self.restore_leases(leases, now_ms)
        return unreadable

    def restore_settings(self, settings: Mapping[str, bytes], now_ms: int) -> list[str]:
        """First: what the queues are like."""
        unreadable: list[str] = []
        for key, value in settings.items():
            name = key.removeprefix(SETTINGS_KEY)
            if name == key:
                continue
            try:
                self.queues.configure(name, _settings_decoder.decode(value), now_ms)
            except msgspec.MsgspecError as e:
                unreadable.append(f"settings of {name}: {e}")
        return unreadable

    def restore_messages(self, held: Iterable[tuple[int, bytes, int]], now_ms: int) -> list[str]:
        """Then: what they hold. May be called for one part after the other."""
        unreadable: list[str] = []
        for lsn, raw, body_bytes in held:
            try:
                meta = decode_meta(raw)
            except msgspec.MsgspecError as e:
                unreadable.append(f"message {message_id(self.partition, lsn)}: {e}")
                continue
            match meta:
                case MessageMeta():
                    self.queues.put(entry_of(lsn, meta, None, body_bytes), now_ms)
                case DedupeMark(queue, dedupe_id, back, until_ms, moved):
                    if until_ms <= now_ms:  # while all nodes were stopped: nobody could repeat it
                        until_ms = now_ms + DEDUPE_WINDOW_MS
                    self.window.add((queue, dedupe_id, moved), Mark(lsn - back, lsn, until_ms))
        return unreadable

    def restore_part(self, part: IndexChunk, now_ms: int) -> list[str]:
        """`restore_messages` for messages that the index knows: those that merely wait are not
        even looked at one by one."""
        for queue, priority, bits, body_bytes in part.plain:
            self.queues.restore_waiting(queue, part.base, bits, priority, body_bytes)
        return self.restore_messages(part.others, now_ms)

    def restore_leases(self, leases: bytes, now_ms: int) -> None:
        """Last: who was given what."""
        self.window.sort()
        for lease in decode_leases(leases):
            self.queues.restore_lease(lease, now_ms)
        self.collect()

    def exhaust(self, letters: Iterable[tuple[int, int]]) -> None:
        """The last leader was about to move these (LSN, attempts) to their dead letter queue. They
        come out of `dead_letters`."""
        for lsn, attempts in letters:
            self.queues.exhaust(lsn, attempts)

    # ── operations ──────────────────────────────────────────────────────────────────────────────

    def produce(self, token: int, op: Produce, now_ms: int, wall_ms: int) -> Answer | None:
        """Store messages. An answer at once only when they are refused."""
        queue = op.queue
        limit = self.queues.settings(queue).max_length
        if limit is not None:
            held = self.queues.length(queue) + self._storing.get(queue, 0)
            new = len(op.messages)
            if held + new > limit:
                # What repeats an earlier produce takes no room: it is there already.
                new = count_new(op, self.window, now_ms)
            if new and held + new > limit:
                return refusal(429, "Queue is full", 1, queue=queue, max_length=limit)
        intake = self._batched[-1] if self._batched else None
        if type(intake) is not Intake or intake.queue != queue or intake.body_bytes >= INTAKE_BYTES:
            intake = Intake(queue)
            self._batched.append(intake)
        new, size = intake.add(token, op, self.window, self._metas, now_ms, wall_ms)
        self._storing[queue] = self._storing.get(queue, 0) + new
        self.batched += 1
        self.batched_bytes += size
        self.storing_bytes += size
        return None

    def settle(self, token: int, op: Settle | SettleRuns) -> Answer | None:
        """Acknowledge. The answer's body is a `Results`, or a `SettledRuns`."""
        answer, ending = self._settle(op) if type(op) is Settle else self._settle_runs(op)
        if not ending:
            return answer
        self._end(token, ending, answer)
        self.batched += len(ending) - 1  # acks of several clients may come as one
        return None

    def _settle(self, op: Settle) -> tuple[Answer, list[tuple[int, int]]]:
        """Messages by their names; which ones are SETTLING now."""
        lsn = op.lsns[0]
        if len(op.lsns) == len(op.receipts) == 1 and lsn in self.queues.entries:  # most are
            text = op.receipts[0]
            if self.queues.settle(lsn, None if text is None else parse_receipt(text)) is DONE:
                return ONE_ACKED, [(lsn, lsn)]
        statuses: list[int] = []
        ending: list[tuple[int, int]] = []
        for first, last, receipt in _runs(op.lsns, op.receipts):
            for low, high, verdict in self.queues.settle_span(first, last, receipt):
                match verdict:
                    case Verdict.DONE | Verdict.SETTLING:
                        # One that is settling already is acked once more: it is done when stored.
                        statuses += [200] * (high - low + 1)
                        ending.append((low, high))
                    case Verdict.OVERTAKEN:
                        statuses += [409] * (high - low + 1)
                    case _:
                        lsns = range(low, high + 1)
                        statuses += [200 if self._covers(lsn) else 404 for lsn in lsns]
        return Answer(200, _msgpack.encode(Results(tuple(statuses)))), ending

    def _settle_runs(self, op: SettleRuns) -> tuple[Answer, list[tuple[int, int]]]:
        """Whole deliveries."""
        overtaken: list[int] = []
        unknown: list[int] = []
        ending: list[tuple[int, int]] = []
        for run in op.runs:
            last = run.first + run.count - 1
            for low, high, verdict in self.queues.settle_span(run.first, last, run.receipt):
                match verdict:
                    case Verdict.DONE | Verdict.SETTLING:
                        ending.append((low, high))
                    case Verdict.OVERTAKEN:
                        overtaken += range(low, high + 1)
                    case _:
                        unknown += [lsn for lsn in range(low, high + 1) if not self._covers(lsn)]
        done = sum(run.count for run in op.runs) - len(overtaken) - len(unknown)
        body = _msgpack.encode(SettledRuns(done, tuple(overtaken), tuple(unknown)))
        return Answer(200, body), ending

    def nack(self, op: Nack, now_ms: int) -> Answer:
        """Give back."""
        receipt = parse_receipt(op.receipt) if op.receipt is not None else None
        if op.unseen and receipt is not None:
            verdict = self.queues.release(op.lsn, receipt, now_ms)
        else:
            verdict = self.queues.nack(op.lsn, receipt, op.delay_ms, now_ms)
        self.collect()
        return returned(self.partition, op.lsn, verdict, "returned")

    def extend(self, op: Extend, now_ms: int) -> Answer:
        """Lengthen a lease."""
        receipt = parse_receipt(op.receipt) if op.receipt is not None else None
        verdict = self.queues.extend(op.lsn, receipt, op.visibility_ms, now_ms, op.begun)
        self.collect()
        return returned(self.partition, op.lsn, verdict, "extended")

    def configure(self, token: int, op: Configure) -> Answer | None:
        """Change settings: those named in `changes`, the others stay."""
        before = self.queues.settings(op.queue)
        changes = msgspec.json.decode(op.changes, type=dict[str, object])
        if isinstance(kept := changes.get("sqs"), dict):  # name by name; a null removes one
            kept = {**(before.sqs or {}), **kept}
            changes["sqs"] = {name: text for name, text in kept.items() if text is not None}
        try:
            after = msgspec.convert({**msgspec.to_builtins(before), **changes}, Settings)
        except msgspec.ValidationError as e:
            return refusal(400, "Invalid field", detail=str(e))
        answer = Answer(200, _json.encode({"queue": op.queue, "settings": after}))
        draft = SetDraft(SETTINGS_KEY + op.queue, _json.encode(after))
        self._add(Configuring(token, answer, draft, op.queue, after))
        return None

    def purge(self, token: int, op: Purge, now_ms: int) -> None:
        """End every message of a queue and clear its dedupe window; `delete`: its settings too."""
        self.queues.begin_purge(op.queue)
        upto = pack_lsn(self.epoch, self._upto)
        self._purge_slice(Purging(token, op, upto, self.window.keys()), now_ms)

    def _purge_slice(self, purging: Purging, now_ms: int) -> None:
        token, queue, keys = purging.token, purging.op.queue, purging.keys
        spans, waiting, left = self.queues.purge(queue, purging.upto, SLICE)
        purging.messages += sum([last + 1 - first for first, last in spans])
        purging.messages += waiting.messages if waiting is not None else 0
        if left > 0:
            some = slice(-MARKS_PER_ENTRY * left, None)
            spans += singly(self.window.purge(keys[some], queue, purging.upto))
            del keys[some]
        item = Settling(spans, purged=waiting)
        self._add(item)
        if left <= 0 or keys:
            item.purging = purging
            return
        self.queues.end_purge(queue, now_ms)
        word = "deleted" if purging.op.delete else "purged"
        body = _json.encode({"status": word, "queue": queue, "messages": purging.messages})
        if purging.op.delete:
            self._add(
                Configuring(token, Answer(200, body), SetDraft(SETTINGS_KEY + queue, b""), queue)
            )
        else:
            item.answers.append((token, Answer(200, body)))

    def remove(self, lsns: Sequence[int], note: str | None = None) -> None:
        """End messages that are already SETTLING (they are stored at their target), and with them
        the note about their move."""
        self._end(0, singly(lsns), None)
        if note is not None:
            self.keep_note(0, note, b"")

    def keep_note(self, token: int, key: str, value: bytes) -> None:
        """Remember something about the partition for the next leader; empty: forget it."""
        self._add(Configuring(token, Answer(200), SetDraft(key, value)))

    def _add(self, item: Proposal) -> None:
        self._batched.append(item)
        self.batched += 1

    def _end(self, token: int, messages: LsnSpans, answer: Answer | None, expired: int = 0) -> None:
        item = self._batched[-1] if self._batched else None
        if type(item) is not Settling:
            item = Settling()
            self._batched.append(item)
        item.spans += messages
        item.expired += expired
        if token:
            item.answers.append((token, answer))
        self.batched += 1

    # ── time ────────────────────────────────────────────────────────────────────────────────────

    def tick(self, now_ms: int) -> None:
        """Let time end what it ends. A slice is stored before the next is cut, or one commit would
        have to forget many."""
        under_way = [*self._batched, *(item for _, item in self._proposed)]
        if sum([item.expired for item in under_way if type(item) is Settling]) < SLICE:
            self.queues.tick(now_ms)
        self.collect()
        closed = [lsn for lsn in self.window.expire(now_ms) if lsn]
        if closed:
            self._end(0, singly(closed), None)

    def due(self, now_ms: int) -> bool:
        """Whether `tick` has something to do. O(1)."""
        next_ms = self.next_due_ms()
        return next_ms is not None and next_ms <= now_ms

    def next_due_ms(self) -> int | None:
        """When `tick` next has something to do (or a little earlier); None: never. O(1)."""
        queues_ms, window_ms = self.queues.next_due_ms(), self.window.next_ms()
        if queues_ms is None:
            return window_ms
        return queues_ms if window_ms is None else min(queues_ms, window_ms)

    def postpone(self, by_ms: int) -> None:
        """Cluster time jumped ahead by so much: leases, and the dedupe window, end as much
        later."""
        self.queues.postpone(by_ms)
        self.window.postpone(by_ms)

    # ── figures ─────────────────────────────────────────────────────────────────────────────────

    @property
    def memory_bytes(self) -> int:
        """About what messages in play, and ids in the dedupe window, take in memory. O(1)."""
        return self.queues.memory_bytes + MARK_BYTES * len(self.window)

    @property
    def last_lsn(self) -> int:
        """No message that is stored here has a higher LSN."""
        return pack_lsn(self.epoch, self.assigned)

    def leases(self) -> bytes | None:
        """The leases as a successor should know them; None if nothing changed since last asked."""
        if self.queues.deliveries_changed == self._leases_sent:
            return None
        self._leases_sent = self.queues.deliveries_changed
        return encode_leases(self.queues.delivered.values(), self.queues.in_flight)

    # ── storing ─────────────────────────────────────────────────────────────────────────────────

    @property
    def in_flight(self) -> int:
        """Proposals that are not yet stored on a majority."""
        return len(self._proposed)

    def take_batch(self, max_bytes: int) -> tuple[tuple[Draft, ...], list[Proposal]]:
        """What waits to be proposed, as one batch: all of it, or about as much as fits into
        `max_bytes` (at least one operation)."""
        drafts: list[Draft] = []
        size = count = 0
        for item in self._batched:
            its = item.body_bytes if type(item) is Intake else 0
            if count and size + its > max_bytes:
                break
            drafts += item.drafts()
            size += its
            count += 1
        batched, self._batched = self._batched[:count], self._batched[count:]
        self.batched = len(self._batched)
        self.batched_bytes -= size
        return tuple(drafts), batched

    def proposed(self, batched: list[Proposal], first: int, now_ms: int) -> None:
        """The batch got the seqs from `first` on (0: it had no drafts)."""
        at = first or self.assigned + 1
        for item in batched:
            at += item.proposed(pack_lsn(self.epoch, at)) if type(item) is Intake else 1
            self._proposed.append((at - 1, item))
        self.assigned = at - 1
        if self._proposed and self._proposed[0][0] <= self._upto:  # repetitions store nothing
            self.committed(self._upto, now_ms)

    def refused(self, batched: list[Proposal], now_ms: int) -> None:
        """Not proposed: this node is not the leader. Everyone may ask elsewhere."""
        for item in batched:
            if type(item) is Intake:
                self._storing_ends(item)
                for _, _, mark in item.marks:
                    mark.until_ms = 0  # closed: the id is free again
            elif type(item) is Settling:
                self.queues.unsettle_all(item.spans, now_ms)
                if item.purged is not None:
                    self.queues.unpurge(item.purged, now_ms)
                if item.purging is not None:
                    self.queues.end_purge(item.purging.op.queue, now_ms)
            self._finish(item, None)

    def committed(self, upto: int, now_ms: int) -> None:
        """Records up to this seq are stored on a majority."""
        self._upto = upto
        proposed = self._proposed
        while proposed and proposed[0][0] <= upto:
            last, item = proposed.popleft()
            if type(item) is Intake:
                self._stored(item, last + 1 - item.messages - len(item.marks), now_ms)
            elif type(item) is Settling:
                self.queues.gone_all(item.spans, now_ms)
                if item.purged is not None:
                    self.queues.purged(item.purged)
                self.finished += item.answers
                if self.half_done:
                    self.half_done -= {token for token, _ in item.answers}
                if item.purging is not None:
                    self.half_done.add(item.purging.token)
                    self._purge_slice(item.purging, now_ms)
            else:
                if item.queue is not None and item.settings is not None:
                    self.queues.configure(item.queue, item.settings, now_ms)
                elif item.queue is not None:
                    self.queues.forget_queue(item.queue, now_ms)
                self._finish(item, item.answer)
        self.collect()

    def _stored(self, intake: Intake, seq: int, now_ms: int) -> None:
        self._storing_ends(intake)
        first = lsn = pack_lsn(self.epoch, seq)
        for run in intake.runs:
            self.queues.put_run(lsn, run.meta, run.bodies, self.keep_bodies, now_ms)
            lsn += len(run.bodies)
        ids, queue = ids_of(self.partition, first, intake.messages), _json.encode(intake.queue)
        for request in intake.requests:
            if request.token:
                self.finished.append((request.token, created(self.partition, queue, request, ids)))

    def _storing_ends(self, intake: Intake) -> None:
        self.storing_bytes -= intake.body_bytes
        if left := self._storing.pop(intake.queue, 0) - intake.messages:
            self._storing[intake.queue] = left

    def lost(self, clean: bool) -> None:
        """The leadership ended. Finishes everything."""
        for item in self._batched:
            self._finish(item, None)
        for _, item in self._proposed:
            self._finish(item, None if clean else _IN_DOUBT)
        self._batched.clear()
        self.batched = self.batched_bytes = 0
        self._proposed.clear()

    def _finish(self, item: Proposal, answer: Answer | None) -> None:
        """The same for all who wait for it."""
        if type(item) is Intake:
            tokens = [request.token for request in item.requests]
        elif type(item) is Settling:
            tokens = [token for token, _ in item.answers]
            tokens += [item.purging.token] if item.purging is not None else []
        else:
            tokens = [item.token]
        for token in filter(None, tokens):
            in_doubt = answer is None and token in self.half_done
            self.half_done.discard(token)
            self.finished.append((token, _IN_DOUBT if in_doubt else answer))

    def collect(self) -> None:
        """Take over what the queues decided; call after using `queues` directly."""
        grants, endings = self.queues.drain()
        if grants:
            self.grants += grants
        if endings:
            expired = [e.entry.lsn for e in endings if e.reason is EXPIRED]
            if expired:
                self._end(0, singly(expired), None, len(expired))
            self.dead_letters += [e.entry for e in endings if e.reason is EXHAUSTED]


def _runs(
    lsns: Sequence[int], receipts: Sequence[str | None]
) -> Iterator[tuple[int, int, str | None]]:
    """(first, last, receipt) of LSNs that follow each other with one receipt, in their order."""
    first, last, receipt = -1, -2, None
    for lsn, its in zip(lsns, receipts, strict=False):
        if lsn != last + 1 or its != receipt:
            if first >= 0:
                yield first, last, receipt
            first, receipt = lsn, its
        last = lsn
    if first >= 0:
        yield first, last, receipt


# --- answers, as clients see them -----------------------------------------------------------------


def created(partition: int, queue: bytes, request: ProduceRequest, stored: list[bytes]) -> Answer:
    """Messages are stored; `queue`: as JSON; `stored`: the ids of all that came with them."""
    new, tail = request.new, b""
    if new == 1 and not (request.batch or request.repeated):
        return Answer(201, _CREATED % (stored[request.offset], queue, tail), 0, 1)
    ids = stored[request.offset : request.offset + new]
    if request.repeated:
        for place, mark in request.repeated.items():
            ids.insert(place, id_bytes(partition, mark.message_lsn))
        if request.batch:
            tail = b',"duplicates":' + _json.encode(list(request.repeated))
        tail += b',"duplicate":false' if new else b',"duplicate":true'
    if request.batch:
        text = b'{"ids":["%b"],"queue":%b,"status":"created"%b}' % (b'","'.join(ids), queue, tail)
    else:
        text = _CREATED % (ids[0], queue, tail)
    return Answer(201 if new else 200, text, 0, new)


def returned(partition: int, lsn: int, verdict: Verdict, word: str) -> Answer:
    """Of a nack or an extend."""
    match verdict:
        case Verdict.DONE:
            return Answer(200, b'{"status":"%b"}' % word.encode())
        case Verdict.OVERTAKEN:
            return refusal(409, "Receipt overtaken by another delivery")
        case Verdict.NOT_LEASED:
            return refusal(409, "Message is not leased")
        case Verdict.TOO_LONG:
            return refusal(400, "Invalid field", field="visibility_ms", detail="12 h in total")
        case Verdict.SETTLING:
            return refusal(409, "Message is being settled")
        case Verdict.UNKNOWN:
            return refusal(404, "Message not found", id=message_id(partition, lsn))
        case _:
            assert_never(verdict)
