"""Majority calculations. An empty set of voters never has a majority."""

from collections.abc import Iterable, Mapping


def majority(voters: int) -> int:
    """Return the smallest number of votes that is more than half of `voters`."""
    return voters // 2 + 1


def majority_value(values: Iterable[int]) -> int:
    """Return the largest value that a majority has reached, or 0 if there are no voters.

    `values` has one element per voter. Applied to match indexes, this gives the highest index that
    may be committed. The leader also applies it to the numbers of its ReadIndex rounds, and to the
    times of its last contact with each voter.
    """
    descending_values = sorted(values, reverse=True)
    return descending_values[len(descending_values) // 2] if descending_values else 0


def has_majority(votes: Mapping[int, bool], voters: frozenset[int]) -> bool:
    """Return whether a majority of `voters` granted their vote. Other votes are ignored."""
    granted_count = sum(1 for voter in voters if votes.get(voter, False))
    return bool(voters) and granted_count >= majority(len(voters))
