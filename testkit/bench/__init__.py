"""The benchmark harness, which compares the services with their peers. See docs/speed.md.

To measure that page's tables for the local and the slow disk again:

1. On Debian, install `etcd-server`, `rabbitmq-server`, `redis-server`, `openssl` and `strace`.
2. Install conda-forge's `vault` package, and add its `bin` directory to `PATH`.
3. Stop other programs, and run `make figures`. It installs the clients from `requirements.txt`,
   takes about 40 minutes, and rewrites the tables and the README's chart.

Profiles of the clients and the nodes, on two 2 GHz Xeon cores, show what limits the rates:

* **Locks with 32 tasks.** The client uses about two thirds as much CPU as all three nodes. It
  spends about half on requests, and half on lock objects, owners, leases and cancellation, with no
  single function above 7%. Sending the same requests without those is about a third faster.
* **Locks with 16 processes.** Both cores are busy, and calls from separate processes share no
  frames.
* **One contended lock.** Each change of the holder needs one commit and one round trip, which
  cannot overlap.
* **The default worker loop.** Each message waits for one commit. The client accounts for a fifth of
  the CPU time, and the nodes' appends, syncs and peer messages for most of the rest.
* **A worker with `overlap_acks`.** Ten empty jobs and their ten writes to the socket take about
  1 ms, and then the worker waits for their commit. With 2 ms per sync, that wait takes at least
  3.5 ms, so even a client that took no time could not reach 2,900 messages per second.
* **The blocking worker.** From the end of one 1 ms job to the start of the next, about 275 µs
  pass: 85 for writing the ack, 115 for two switches between threads, and 75 in the background
  loop. `pika` has no second thread, so it cannot send heartbeats while a job runs.
* **Cache writes.** A `set` wakes a process four times. That matters most for a single caller,
  because nothing else can use the waiting time. With 32 tasks, both cores are nearly busy, and
  three or four writes share a step. The nodes spend about a quarter of their time on sending
  frames, a tenth on the log, and the rest in many small functions.
* **Store writes.** With 32 tasks, the writes form one batch, on which the client, the primary and
  the replica work in turn. Smaller, overlapping batches are no faster, because each needs its own
  syncs and messages. The primary's event loop spends about a third on HTTP, validation and
  authorization, a quarter on planning, replication and auditing, and a quarter on encrypting and
  storing rows.
"""
