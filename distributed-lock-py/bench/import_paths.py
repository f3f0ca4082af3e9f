"""Make the service and testkit importable when a benchmark is run as a script."""

import sys
from pathlib import Path

SERVICE_DIR = Path(__file__).resolve().parents[1]

sys.path.insert(0, str(SERVICE_DIR.parent))
sys.path.insert(0, str(SERVICE_DIR / "src"))
