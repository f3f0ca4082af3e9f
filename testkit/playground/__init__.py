"""The playground: the story viewer with controls, served by `python -m testkit.playground`.

The state is a scenario, which the page keeps. Each click appends a step to it, and going back
removes one. storage.js stores the steps in the browser. server.py receives them, and session.py
plays them on the service's scenario runner. Each service lists its steps in
tests/scenarios/controls*.py, as described in protocol.py.

docs/classroom.md describes the controls and the limits.
"""
