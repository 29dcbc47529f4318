"""``python -m clusterconsensus``: the same as the command ``clusterconsensus``."""

import sys

from clusterconsensus.cli import main

if __name__ == "__main__":
    sys.exit(main())
