"""Run a service's command, and write its CPU time and its peak memory to the file `usage`.

The fork server has already imported everything that this script imports at the top level, so the
figures exclude the startup. They also exclude the programs that a command starts.
"""

import json
import os
import pkgutil
import sys
import time
import tracemalloc
from importlib import import_module
from pathlib import Path

PACKAGE = os.environ["PYTHON_MEASURED_PACKAGE"]


def import_commands() -> None:
    """Import the modules that the commands would otherwise import on demand."""
    for name in (f"{PACKAGE}.cli", f"{PACKAGE}.client"):
        for module in pkgutil.walk_packages(import_module(name).__path__, f"{name}."):
            import_module(module.name)


def main() -> None:
    os.dup2(os.open("stdin", os.O_RDONLY), 0)
    if os.environ["TRACE_MEMORY"]:
        tracemalloc.start()
    start_s = time.process_time()

    def write_usage() -> None:
        usage = time.process_time() - start_s, tracemalloc.get_traced_memory()[1]
        Path("usage").write_text(json.dumps(usage))

    # `secure-store run` replaces this process.
    sys.addaudithook(lambda event, _: write_usage() if event == "os.exec" else None)
    try:
        import_module(f"{PACKAGE}.cli.main").main()
    except SystemExit as error:
        sys.stdout.flush()
        write_usage()
        if not error.code:
            os._exit(0)  # Finalizing the interpreter takes longer than most commands.
        raise


if __name__ == "__main__":
    main()
else:
    import_commands()
