"""The nodekit modules that the scripts use, imported directly from this checkout.

The scripts run before any package is installed, so only modules that depend on nothing but the
standard library can be listed here.
"""

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from nodekit.cli import layouts
from nodekit.deployment import units
from nodekit.system import files, ports, process_control

__all__ = ["files", "layouts", "ports", "process_control", "units"]
