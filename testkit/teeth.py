"""An alias for `python -m testkit.mutations`, which keeps the command's former name working."""

import sys

from testkit.mutations import main

if __name__ == "__main__":
    sys.exit(main())
