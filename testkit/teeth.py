"""The earlier name of `python -m testkit.mutations`."""

import sys

from testkit.mutations import main

if __name__ == "__main__":
    sys.exit(main())
