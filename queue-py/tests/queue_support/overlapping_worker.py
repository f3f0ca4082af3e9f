"""A worker with `overlap_acks`, which prints a line of JSON at the end of each job.

The arguments are the client (`asyncio` or `blocking`), the URLs, the queue, the number of jobs and
the ending. After that many jobs, the worker prints `pause` and waits for a line of input inside the
next job, without letting its event loop run. It finishes four more jobs after that one, and ends:

* `crash`: with `os._exit`.
* `exit`: normally, but without leaving the loop or closing the client.

Before a crash, the last job before the pause waits for its ack. The prefetch buffer is then full
and no ack is unconfirmed, so the final jobs need no node.
"""

import asyncio
import json
import os
import sys

from message_queue import QueueClient, blocking

OPTIONS = {"prefetch": 10, "visibility": 3, "overlap_acks": True}
FINAL_JOBS = 5


def run_job(message, number, pause_at):
    if number == pause_at:
        print("pause", flush=True)
        sys.stdin.readline()
    fields = {"id": message.id, "body": message.body, "receipt": message.receipt}
    print(json.dumps(fields), flush=True)


def end(ending):
    if ending == "crash":
        os._exit(1)
    sys.exit()


async def work(urls, queue, pause_at, ending):
    messages = QueueClient(urls).consume(queue, **OPTIONS)
    for number in range(pause_at + FINAL_JOBS):
        async with await anext(messages) as message:
            run_job(message, number, pause_at)
            if number == pause_at - 1 and ending == "crash":
                await message.ack()
    end(ending)


def work_blocking(urls, queue, pause_at, ending):
    messages = blocking.QueueClient(urls).consume(queue, **OPTIONS)
    for number in range(pause_at + FINAL_JOBS):
        with next(messages) as message:
            run_job(message, number, pause_at)
            if number == pause_at - 1 and ending == "crash":
                message.ack()
        assert message.settled
    end(ending)


if __name__ == "__main__":
    client, urls, queue, jobs, ending = sys.argv[1:]
    if client == "asyncio":
        asyncio.run(work(urls, queue, int(jobs), ending))
    else:
        work_blocking(urls, queue, int(jobs), ending)
