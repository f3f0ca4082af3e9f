"""An index that finds the filters which a message may match, without testing all of them.

A topic often has one subscription for each tenant, with a filter such as `{"tenant": [7]}`. Such a
filter requires a field to equal one of some constants, so the index lists it under those. Any other
filter is a candidate for every message.
"""

from collections import defaultdict

from message_queue.core.topic_filter import Candidate, Field, Filter

type _Filters = dict[Filter, None]
"""A set of filters in a reproducible order."""


class FilterIndex[T]:
    """A set of filters, each with its owner."""

    def __init__(self) -> None:
        self.owners: dict[Filter, T] = {}
        self._unlisted: _Filters = {}
        """The filters that require no constants."""
        self._listed: defaultdict[Field, dict[object, _Filters]] = defaultdict(dict)
        """The other filters, by one of their fields and by each of its constants."""
        self._fields: dict[Filter, Field] = {}
        """The field under which each of those filters is listed."""

    @property
    def steps(self) -> int:
        """The cost of `find`, apart from the size of its result."""
        return len(self._listed)

    def add(self, message_filter: Filter, owner: T) -> None:
        """Add a filter, under the field whose constants the fewest other filters share."""
        self.owners[message_filter] = owner
        required = message_filter.required_constants
        if not required:
            self._unlisted[message_filter] = None
            return

        def count_sharers(field: Field) -> int:
            by_constant = self._listed.get(field, {})
            return sum(len(by_constant.get(constant, ())) for constant in required[field])

        field = self._fields[message_filter] = min(required, key=count_sharers)
        for constant in required[field]:
            self._listed[field].setdefault(constant, {})[message_filter] = None

    def remove(self, message_filter: Filter) -> None:
        """Remove a filter that was added."""
        del self.owners[message_filter]
        if (field := self._fields.pop(message_filter, None)) is None:
            del self._unlisted[message_filter]
            return
        by_constant = self._listed[field]
        for constant in message_filter.required_constants[field]:
            del by_constant[constant][message_filter]
            if not by_constant[constant]:
                del by_constant[constant]
        if not by_constant:
            del self._listed[field]

    def find(self, message: Candidate) -> list[Filter]:
        """Return every filter that matches a message, and possibly others."""
        found = self._unlisted.copy()
        for field, by_constant in self._listed.items():
            value = message.value_of(field)
            if isinstance(value, list | dict):  # Searching a long list could take too long.
                return list(self.owners)
            found |= by_constant.get(value, {})
        return list(found)
