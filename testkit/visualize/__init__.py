"""Step-by-step visualization of a run: each message, and the state of every node after it.

A run is first recorded (recording.py) and then shown in a terminal (terminal.py), as an HTML page
(page.py) or as a diagram for a manual (sequence_diagram.py). scenarios.py records scripted
scenarios, and simulation.py records simulations. Each service defines how its nodes and messages
are displayed in its `tests/sim/view.py`. code_trace.py adds the code that decided each step.
"""

from testkit.visualize.code_trace import observer, trace_code
from testkit.visualize.recording import (
    Box,
    Figure,
    Identity,
    Message,
    Recording,
    Row,
    format_fields,
)

__all__ = [
    "Box",
    "Figure",
    "Identity",
    "Message",
    "Recording",
    "Row",
    "format_fields",
    "observer",
    "trace_code",
]
