"""Makes `python -m agi.core.dht.cli` equivalent to `agi-dht`."""

import sys

from agi.core.dht.cli import main

if __name__ == "__main__":
    sys.exit(main())
