"""Fork a child for each user without Python's fork hooks, while a lock and a message are held."""

import ctypes
import json
import os
import sys
import threading

from shop import PREFIX, locks, queue, visit

import lock_manager.vendor.nodekit.client.runtime.background as lock_background
import message_queue.vendor.nodekit.client.runtime.background as queue_background


def block_thread(background):
    """Keep a thread from requesting the interpreter lock, which would leave a child deadlocked."""
    blocked, resume = threading.Event(), threading.Lock()
    resume.acquire()
    background.shared_loop().call_soon(lambda: (blocked.set(), resume.acquire()))
    blocked.wait()
    return resume


users, count = map(int, sys.argv[1:])
messages = queue.consume(PREFIX, visibility_ms=600_000)
with next(messages) as message, locks.lock(f"{PREFIX}-parent", ttl=600) as held:
    while any(thread.name == "probe" for thread in threading.enumerate()):
        threading.Event().wait(0.01)
    sys.setswitchinterval(60)  # A thread then gives up the interpreter lock only when it blocks.
    blocked_threads = [block_thread(lock_background), block_thread(queue_background)]
    children = []
    for user in range(users):
        if pid := ctypes.PyDLL(None).fork():
            children.append(pid)
            continue
        sys.setswitchinterval(0.005)
        assert held.lost
        os.write(1, json.dumps([user, [visit(user) for _ in range(count)]]).encode() + b"\n")
        # A child's cleanup must leave the parent's lock and message alone.
        locks.close()
        queue.close()
        os._exit(0)
    sys.setswitchinterval(0.005)
    for resume in blocked_threads:
        resume.release()
    assert [os.waitpid(pid, 0)[1] for pid in children] == [0] * users
    assert [holder.client_id for holder in locks.holders(f"{PREFIX}-parent")] == [locks.client_id]
    message.extend(visibility_ms=600)
