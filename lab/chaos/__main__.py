"""Entry point of `python -m lab chaos` (lab/chaos/run.py)."""

import sys

from lab.chaos.run import main

if __name__ == "__main__":
    sys.exit(main())
