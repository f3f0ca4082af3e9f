"""Test tools shared by the four services: simulation, process clusters and history checkers.

The services never import this package at run time, which import-linter enforces. Service-specific
code belongs in `fixtures`. README.md explains how to run the tools.

Modules:
    sim: Simulates the clock, network and disks of a cluster deterministically. `virtual_loop` and
        `streams` run asyncio and aiohttp code in virtual time. `machines` and `threads` run an
        unmodified server with its threads and SQLite files, and crash it between any two
        statements. In `page_cache`, a power failure loses what was not synced. The lock manager's
        `tests/lock_support/simulated_cluster.py` is an example.
    cluster: Runs real node processes and injects network faults between them. `wall_clocks` sets
        each node's wall clock through libfaketime, `namespace_network` gives each node its own
        network namespace, and `disks` delays a node's syncs or fills its disk.
    fixtures: Provides each service's cluster as a pytest fixture.
    fault_table: Measures each service's outage under network faults, disk faults and routine
        events.
    mistakes: Generates operators' mistakes with data directories.
    preload: Fills a cluster with a realistic amount of data, and verifies it later.
    rehearsal: Runs an application on all four services through the manuals' procedures and through
        faults.
    bench: Compares each service with its peer through their ordinary clients.
    damage: Damages files.
    patches: Makes a function raise `OSError`, or a program use green threads.
    history: Records the clients' operations.
    checkers: Verifies a history against a consistency model.
    contract: Runs black-box checks of the behavior that all services share.
    fuzz: Feeds generated input to the network parsers.
    mutations: Applies deliberate bugs, and verifies that the tests catch them.
    visualize: Replays a run step by step in a terminal or a browser.
    playground: Adds controls to that viewer, so that each click plays a step.
    lessons: Runs the narrated demonstrations of the guided tour.
    labs: Removes the deciding functions from a copy of a service, and grades their replacements.
    supervisor, hangs: End a run after a timeout or a crashed worker, and kill every process that it
        leaves behind.
    cpu_times: Measures the CPU time of each test file, including that of its nodes.
    browser: Drives Chromium to test the dashboards.
"""

from testkit import vendor  # noqa: F401 - checks the version of Python
