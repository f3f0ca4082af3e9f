"""Hide the functions for which Wine 8 aborts a process. install.sh copies this file into Python."""

import _winapi
import sys

del _winapi.CopyFile2  # `shutil.copy2` then copies the file itself.
sys.modules["_wmi"] = None  # `platform` then reads the registry and the environment.
