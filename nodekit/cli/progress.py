"""Progress bars for long-running commands, shown only if stderr is a terminal."""

import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager

import click

STEPS = 200  # The resolution of a bar.


@contextmanager
def bar(label: str) -> Iterator[Callable[[int, int], None]]:
    """Show a progress bar, and yield a function `update(done, total)` that advances it.

    The bar is filled when the block ends, unless the block raises an exception.
    """
    is_hidden = not sys.stderr.isatty()
    with click.progressbar(
        length=STEPS, label=label, hidden=is_hidden, file=sys.stderr
    ) as progress_bar:

        def update(done: int, total: int) -> None:
            step = min(STEPS, STEPS * done // max(total, 1))
            if step > progress_bar.pos:
                progress_bar.update(step - progress_bar.pos)

        yield update
        update(1, 1)


def track[T](
    label: str, items: Iterable[T], total: int, size: Callable[[T], int] = lambda _: 1
) -> Iterator[T]:
    """Yield `items` while showing a bar that is full when their sizes add up to `total`."""
    completed = 0
    with bar(label) as update:
        for item in items:
            yield item
            completed += size(item)
            update(completed, total)
