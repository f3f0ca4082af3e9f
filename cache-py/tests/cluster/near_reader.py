"""A program that reads through a near cache, and appends each read to the file `PID.jsonl`.

Its arguments are the URLs and the keys. It forks whenever it finds a file named `fork`.
"""

import os
import sys
import time
from contextlib import suppress
from pathlib import Path

import msgspec

from mesi_cache.blocking import CacheClient, CacheUnavailable
from testkit.history import History

cache = CacheClient(sys.argv[1], capacity=100, timeout=0.5)
while True:
    for key in sys.argv[2:]:
        history = History()
        read = history.invoke(str(os.getpid()), "read", key)
        with suppress(CacheUnavailable), Path(f"{os.getpid()}.jsonl").open("ab") as file:
            history.ok(read, cache.get(key))
            file.write(msgspec.json.encode(read) + b"\n")
    time.sleep(0.01)
    with suppress(FileNotFoundError):
        Path("fork").unlink()
        os.fork()
