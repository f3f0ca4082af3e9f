"""The playground: the story viewer with controls, served by `python -m testkit.playground`.

Raft, the queue, the cache and the secure store have these controls:

* Request, Produce, Ack, Read, Write: Send a client's request to that node.
* Crash, Restart: Stop a node, or start it from its disk.
* The switch on a link: Cut or heal the link. A cut link loses its messages.
* Deliver next, Drop next: Deliver or drop the oldest message in flight. The list under the map has
  these buttons for each link.
* Deliver all: Deliver messages until none is in flight.
* Go back: Remove the last click. Earlier, Later and the slider only browse the past events.

In Raft, these controls affect the time:

* Play, Pause: Let time pass, 2 to 100 times slower than real time. Timers fire, each message takes
  15 ms, and the other buttons keep working. "Go back" removes the time since the last click. A run
  can play 30 simulated seconds, which take ten minutes at the default speed.
* Timeouts: Make the election timeouts random, from 150 to 300 ms, or all equal. The arc around a
  node shows the time that is left.
* Timeout, Heartbeat: Fire the node's election timer, or the leader's heartbeat timer.

The other protocols have leases, which require that all clocks advance together. Their heartbeats
are hidden, and arrive by themselves unless they are queued behind another message.

* Fire a timeout: Advance all clocks until a timer has an effect.
* Run for 1 s: Advance all clocks, and deliver all messages meanwhile.

The playground for locks runs the lock manager's state machine. A waiting client can only cancel its
request, and nothing times out.

The hash ring has 16 queues, 64 partitions and two to six nodes, and each change is instantaneous.
It starts with four virtual nodes per node, whereas a real cluster has 128 by default.

A run ends after 1,000 clicks or 20,000 events.

The state is a scenario, which the page keeps. Each click appends a step to it, and going back
removes one. server.py receives the steps, and session.py plays them on the service's scenario
runner. Each service lists its steps in tests/scenarios/controls*.py, as described in protocol.py.
"""
