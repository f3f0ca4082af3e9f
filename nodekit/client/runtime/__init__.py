"""The clients' use of threads, event loops and forks.

docs/client-reference.md lists the limits under uWSGI, gevent and eventlet.

Read the modules in this order.

1. `background` runs the event loop on which work continues between calls.
2. `blocking` derives a blocking client from an asyncio one. `async_only` raises the error for a
   program that confuses the two.
3. `forking` keeps a forked child from using its parent's connections and threads.
4. `timeouts` lets many requests share the timers of an event loop.
5. `stalls` keeps a blocked event loop from causing timeouts.
"""
