"""The version of the package.

Nodes import it from here, because the package's `__init__` imports the layers above them.
"""

__version__ = "0.9.0"
