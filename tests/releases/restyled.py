"""Remembers which tests were only restyled, so that the releases' copies of them need not run.

After a change that alters no test's meaning, run this with a checkout from before it:

    python tests/releases/restyled.py CHECKOUT

An entry lapses as soon as today's test changes again, and the releases' copy then runs.
"""

import json
import sys
from pathlib import Path

from public_tests import Suite, public_modules

TABLE = Path(__file__).with_suffix(".json")
"""Maps each earlier fingerprint of a test to the one that it has had since."""


def earlier_forms(fingerprints):
    return {before for before, after in json.loads(TABLE.read_text()).items() if after in fingerprints}


def public_fingerprints(root):
    return {
        (path.name, test.name): module.fingerprint(test)
        for path, module in Suite(root, public_modules(root)).modules.items()
        for test in module.tests
        if test not in module.internal[0] and not module.uses_support(test)
    }


def record(checkout):
    today = public_fingerprints(Path(__file__).parents[2])
    successors = {before: today[name] for name, before in public_fingerprints(checkout).items() if name in today}

    kept = {first: successors[last] for first, last in json.loads(TABLE.read_text()).items() if last in successors}
    changed = {before: after for before, after in successors.items() if before != after}
    TABLE.write_text(json.dumps(kept | changed, indent=0, sort_keys=True) + "\n")


if __name__ == "__main__":
    record(Path(sys.argv[1]))
