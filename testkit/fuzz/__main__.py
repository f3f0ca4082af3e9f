"""Run one fuzz target with atheris.

    python -m testkit.fuzz TARGET [libFuzzer's flags] [FILE...]

With files, this replays them. Otherwise it fuzzes, starting from the target's seeds and the corpus
of earlier runs in .run/fuzz/TARGET. An input that fails is written to .run/fuzz/TARGET-crash-*.
"""

import resource
import sys
from random import Random

import atheris

from testkit.fuzz import TARGETS, load_target
from testkit.fuzz.harness import Case, run_case
from testkit.fuzz.mutator import mutate
from testkit.sim.loading import ROOT, add_import_roots

MAX_INPUT_BYTES = 4096
TIMEOUT_S = 10  # For one input, which normally takes a few milliseconds.
MAX_RESIDENT_MB = 512
MAX_ADDRESS_SPACE_MB = 1024


def main(name: str = "", *arguments: str) -> None:
    """Run libFuzzer, which ends the process."""
    if name not in TARGETS:
        sys.exit(f"error: unknown target {name!r}. Choose one of {', '.join(TARGETS)}.")
    add_import_roots()
    with atheris.instrument_imports(include=["nodekit", "message_queue", "lock_manager"]):
        target = load_target(name)

    def test_input(data: bytes) -> None:
        run_case(target.check, Case.decode(data))

    def mutate_bytes(data: bytes) -> bytes:
        return bytes(atheris.Mutate(data, len(data) + 64))

    def mutate_input(data: bytes, max_bytes: int, seed: int) -> bytes:
        rng = Random(seed)
        if rng.random() < 0.5:
            return bytes(atheris.Mutate(data, max_bytes))
        return mutate(Case.decode(data), target.CODEC, rng, mutate_bytes).encode()[:max_bytes]

    corpus = ROOT / ".run/fuzz" / name
    corpus.mkdir(parents=True, exist_ok=True)
    for number, case in enumerate(target.seeds()):
        (corpus / f"seed-{number}").write_bytes(case.encode())
    flags = [
        f"-max_len={MAX_INPUT_BYTES}",
        f"-timeout={TIMEOUT_S}",
        f"-rss_limit_mb={MAX_RESIDENT_MB}",
        f"-artifact_prefix={corpus}-",
        "-print_final_stats=1",
        *arguments,
    ]
    if all(argument.startswith("-") for argument in arguments):
        flags.append(str(corpus))
    # libFuzzer's -malloc_limit_mb works only with a sanitizer. This limit turns a huge allocation
    # into a MemoryError, even if its pages are never touched.
    resource.setrlimit(resource.RLIMIT_AS, (MAX_ADDRESS_SPACE_MB << 20,) * 2)
    atheris.Setup([sys.argv[0], *flags], test_input, custom_mutator=mutate_input)
    atheris.Fuzz()


if __name__ == "__main__":
    main(*sys.argv[1:])
