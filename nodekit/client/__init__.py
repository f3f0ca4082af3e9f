"""Building blocks for the Python clients and the command-line tools."""
