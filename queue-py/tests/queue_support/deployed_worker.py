"""A worker with typed jobs that shuts down warmly. It prints the start and the end of each job.

Its arguments are the kind of client, the queue, the release of the job's type, and the action of
SIGTERM. Release 2 adds a field.
"""

import asyncio
import signal
import sys
import time
from dataclasses import dataclass

import message_queue
from message_queue import blocking


@dataclass
class Job:
    number: int
    duration_s: float


@dataclass
class JobWithLanguage(Job):
    language: str = "en"


def run(job):
    print("start", job.number, flush=True)
    time.sleep(job.duration_s)
    print("end", job.number, getattr(job, "language", "-"), flush=True)


async def work(q, queue, job_type):
    async with q:
        async for message in q.consume(queue, type=job_type):
            async with message:
                run(message.body)


def main(client, queue, release, action):
    job_type = {"1": Job, "2": JobWithLanguage}[release]
    q = (message_queue if client == "asyncio" else blocking).QueueClient()
    signal.signal(signal.SIGTERM, lambda *_: getattr(q, action)())
    print("ready", flush=True)
    if client == "asyncio":
        asyncio.run(work(q, queue, job_type))
        return
    for message in q.consume(queue, type=job_type):
        with message:
            run(message.body)


if __name__ == "__main__":
    main(*sys.argv[1:])
