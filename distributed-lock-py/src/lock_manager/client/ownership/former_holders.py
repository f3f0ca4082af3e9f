"""The callers that certainly have no hold, and therefore must not reach another caller's."""

import weakref
from types import CodeType

from lock_manager.client.ownership.owners import Caller, Owner

MIN_PRUNED_COUNT = 64


class FormerHolders:
    """The callers of one lock object whose hold has ended or whose acquire has failed.

    A task counts as a whole. A thread may go on to run other jobs, so it counts only inside the
    function that has used the lock. A caller is forgotten when it acquires the lock again.
    """

    _max_count = MIN_PRUNED_COUNT  # Above this, the workers that have ended are removed.

    def __init__(self) -> None:
        # The function of each thread, and None for each task. Most lock objects are used once, and
        # a `WeakKeyDictionary` is slow to create.
        self._functions: dict[weakref.ref[object], CodeType | None] = {}
        # The threads that have failed while other callers had holds. Their frames distinguish the
        # failed call from a later one, as when one request handler both locks and unlocks.
        self._failures: dict[object, Owner] = {}

    def __bool__(self) -> bool:
        return bool(self._functions or self._failures)

    def add(self, owner: Owner) -> None:
        """Remember an owner, unless it has a name, or is a thread whose function has returned."""
        if (lookup := owner.delegation) is not None and owner.requester:
            self._add_function(lookup.worker, None if lookup.task else lookup.function)
        elif owner.scope is not None and owner.task:
            self._add_function(owner.task, None)
        elif owner.scope is not None and (function := owner.scope.function) is not None:
            self._add_function(owner.worker, function)

    def add_failure(self, owner: Owner) -> None:
        """Remember a failed call. Its frames stay alive until a renewal or `drop_frames`."""
        if owner.task or owner.requester or owner.occupies_worker or owner.scope is None:
            self.add(owner)
        else:
            self._failures[owner.worker] = owner

    def discard(self, owner: Owner) -> None:
        """Forget an owner's thread or task."""
        worker = owner.requester or owner.worker
        self._functions.pop(weakref.ref(worker), None)
        self._failures.pop(worker, None)

    def drop_frames(self) -> None:
        """Reduce each failed call to its function, because no further renewal is due."""
        for worker in list(self._failures):
            if (owner := self._failures.pop(worker, None)) is not None:
                self.add(owner)

    def pop_ended_failures(self) -> list[Owner]:
        """Remove and return the failed calls that have returned. Dropping them runs finalizers."""
        ended = [owner for owner in list(self._failures.values()) if not _is_running(owner)]
        for owner in ended:
            if self._failures.get(owner.worker) is owner:
                self._failures.pop(owner.worker, None)
        return ended

    def includes(self, caller: Caller) -> bool:
        """Return whether a caller is one of the former holders."""
        worker, lookup = caller.task or caller.requester, caller.lookup
        if (failed := self._failures.get(worker)) is not None:
            if worker is caller.worker:
                if failed.matches(caller, is_in_context=True, is_exact=False):
                    return True
            elif lookup is not None and lookup.number > failed.number and _is_running(failed):
                return True
        if (reference := weakref.ref(worker)) not in self._functions:
            return False
        function = self._functions.get(reference)
        return (
            function is None
            or (lookup is not None and lookup.function is function)
            or any(frame.f_code is function for frame in caller.stack.values())
        )

    def _add_function(self, worker: object, function: CodeType | None) -> None:
        functions = self._functions
        functions[weakref.ref(worker)] = function
        if len(functions) > self._max_count:
            for reference in list(functions):
                if reference() is None:
                    functions.pop(reference, None)
            self._max_count = MIN_PRUNED_COUNT + 2 * len(functions)


def _is_running(owner: Owner) -> bool:
    return owner.scope is not None and owner.scope.function is not None
