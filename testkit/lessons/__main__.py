"""Run a narrated demonstration from the guided tour. Without a name, list the lessons."""

import argparse
import sys
from contextlib import suppress

from testkit.sim.loading import load

# The module and function of each lesson. A module is imported only when one of its lessons runs.
LESSONS = {
    "state-machine": ("locks", "replicate_state_machine", "Three nodes apply the same log"),
    "deadlock": ("locks", "form_deadlock", "A cycle forms in the wait-for graph"),
    "ring": ("queues", "add_node_to_ring", "What moves when a node joins, compared with hash % n"),
    "redelivery": ("queues", "redeliver_message", "A consumer crashes before it acknowledges"),
    "litmus": ("caches", "run_litmus_test", "The outcome that a coherent cache never shows"),
    "roles": ("store", "check_roles", "Who may read and write which keys"),
    "audit": ("store", "tamper_with_audit_log", "A tampered audit line is caught"),
    "encryption": ("store", "swap_ciphertexts", "A swapped ciphertext is rejected"),
    "pair": ("store", "lose_primary", "Two nodes cannot elect a primary"),
}


def main(argv: list[str] | None = None) -> int:
    """Run the command and return its exit code."""
    parser = argparse.ArgumentParser(prog="python -m testkit.lessons", description=__doc__)
    parser.add_argument("name", nargs="?", choices=LESSONS, metavar="NAME")
    name = parser.parse_args(argv).name
    if name is None:
        for lesson, (_, _, title) in LESSONS.items():
            print(f"{lesson:<15} {title}")
        return 0
    module, function, title = LESSONS[name]
    print(f"{title}\n{'=' * len(title)}")
    with suppress(KeyboardInterrupt):
        getattr(load(f"testkit.lessons.{module}"), function)()
    return 0


if __name__ == "__main__":
    sys.exit(main())
