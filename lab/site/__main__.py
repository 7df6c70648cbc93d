"""Boots the site, and runs its scenarios on the code of this checkout. Needs root on Debian, and 6 GB of memory."""

from __future__ import annotations

import argparse
import subprocess
import sys
import tempfile
from pathlib import Path

from lab.releases import ROOT
from lab.site.guests import Site
from lab.site.scenarios import SCENARIOS, Checks

PREPARE_S = 1800


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m lab site", description=__doc__)
    parser.add_argument("--only", action="append", choices=SCENARIOS, help="run this scenario; the default is all")
    parser.add_argument("--slow", type=int, default=5, help="how many times slower the clocks run (default: 5)")
    options = parser.parse_args()
    check = Checks()
    with tempfile.TemporaryDirectory(prefix="site-") as name:
        work = Path(name)
        work.chmod(0o755)  # The guests' user runs the installation in it.
        subprocess.run([Path(__file__).with_name("prepare"), work, ROOT], check=True, timeout=PREPARE_S)
        site = Site(work, options.slow)
        try:
            site.boot()
            for title, scenario in SCENARIOS.items():
                if title in (options.only or SCENARIOS):
                    print(f"--- {title}", flush=True)
                    scenario(site, check)
        finally:
            site.shut_down()
    print(f"{check.passed} passed, {check.failed} failed")
    return int(check.failed > 0)


if __name__ == "__main__":
    sys.exit(main())
