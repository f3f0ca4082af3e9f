"""A run for people: each message, and what every node knows after it.

A run is recorded first (recording.py), then shown in a terminal (terminal.py) or as one page
(page.py). What a node knows and what a message says is each service's business, in its
`tests/sim/view.py`; scenarios.py and simulation.py are the command lines.
"""

from testkit.visualize.recording import Box, Identity, Message, Recording, Row, fields

__all__ = ["Box", "Identity", "Message", "Recording", "Row", "fields"]
