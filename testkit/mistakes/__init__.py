"""Operators' mistakes with data directories, generated and checked on real nodes in virtual time.

A service implements `adapter.Adapter`. A test then runs a generated scenario or a scripted one:

    run_seed(QueueAdapter, 17, tmp_path)

    steps = (Mount((0, 1), Source.EMPTY), Start((0, 1)), Write())
    run_scenario(QueueAdapter, Scenario("three", steps), tmp_path)

Every run begins with a ready cluster that has data. It ends by undoing all mistakes, and requires
that the cluster recovers. Apart from the five limits in `ground_truth`, a run fails in these cases:

* `wrong response`: A response lacks an acknowledged write, or contains another cluster's data.
* `last copy destroyed`: A node has removed a value that no other directory holds.
* `false readiness`: A node fails requests for 15 s while it is ready, or a clone is ready.
* `intact quorum unavailable`: Enough intact nodes are running, but they do not become ready.
* `no recovery`: The cluster does not serve after all mistakes are undone and the named remedies are
  applied.
* `poor salvage`: Accepting a loss has discarded most of the intact values too.

Modules:
    steps: The vocabulary of scenarios.
    generator: Draws a scenario from a seed.
    adapter: The interface that each service implements.
    runner: Performs the steps and the recovery.
    directories: The operator's file operations.
    ground_truth: What has happened to each directory, and what no node can detect.
    checker: The clients, and the checks of their responses.
"""
