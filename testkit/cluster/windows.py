"""The Windows replacement for SIGKILL.

On Windows, a node is a small process tree: the `python.exe` of a virtual environment starts the
real interpreter as a child and waits for it.
"""

import contextlib
import sys

if sys.platform == "win32":
    import psutil

    def _list_process_tree(pid: int) -> list[psutil.Process]:
        try:
            parent = psutil.Process(pid)
            return [parent, *parent.children(recursive=True)]
        except psutil.NoSuchProcess:
            return []

    def kill(pid: int) -> None:
        """Kill the whole process tree, and wait until its ports and files are released."""
        with contextlib.suppress(psutil.NoSuchProcess):
            # Suspend the parent, so that it cannot start a child after the tree is listed.
            psutil.Process(pid).suspend()
        processes = _list_process_tree(pid)
        for process in processes:
            # Killing the parent may kill its children too, so a child may already be gone.
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
        psutil.wait_procs(processes)
