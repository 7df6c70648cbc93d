"""A fingerprint follows every form of lazy import, even one that fails, and does not change at its first use."""

import subprocess
import sys

import pytest

pytestmark = [pytest.mark.real_time, pytest.mark.skipif(sys.version_info < (3, 15), reason="needs lazy imports")]

PROGRAM = """
import contextlib, sys
from agi.core.dht.integrations.fingerprint import fingerprint, fingerprint_of_helpers
lazy import colorsys
{statement}

def third():
    return colorsys.ONE_THIRD

def compute():
    return third() * colorsys.ONE_THIRD * {function}()

before = fingerprint(compute), fingerprint_of_helpers(compute)
assert "colorsys" not in sys.modules
with contextlib.suppress(ImportError):
    compute()
assert (fingerprint(compute), fingerprint_of_helpers(compute)) == before
print(*before)
"""
FORMS = {
    "lazy from tools.helper import scale": "scale",
    "lazy from tools import helper": "helper.scale",
    "lazy import tools.helper": "tools.helper.scale",
    "lazy import tools.helper as helper": "helper.scale",
    "import tools": "tools.scale",
    "import tools.same": "tools.same.same",
    "lazy from tools import scale": "scale",
}


@pytest.mark.parametrize("first_line", ["", "import only_on_the_workers"])
@pytest.mark.parametrize("statement", FORMS)
def test_an_edit_to_the_helper_changes_the_fingerprint(tmp_path, statement, first_line):
    (tmp_path / "tools" / "same").mkdir(parents=True)
    (tmp_path / "tools" / "same" / "__init__.py").write_text("lazy from .same import same")
    (tmp_path / "tools" / "same" / "same.py").write_text("from ..helper import scale as same")
    (tmp_path / "tools" / "__init__.py").write_text("lazy from .helper import scale")
    (tmp_path / "main.py").write_text(PROGRAM.format(statement=statement, function=FORMS[statement]))

    fingerprints = []
    for factor in (2, 30):
        (tmp_path / "tools" / "helper.py").write_text(f"{first_line}\ndef scale(): return {factor}")
        fingerprints.append(subprocess.check_output([sys.executable, "main.py"], cwd=tmp_path, timeout=60).split())

    assert len(fingerprints[0]) == 2
    assert set(fingerprints[0]).isdisjoint(fingerprints[1])


def test_the_agent_services_work_with_global_lazy_imports():
    program = "from agi.core.dht.cognitive import Turn; print(Turn(text='hello').text)"

    done = subprocess.run([sys.executable, "-X", "lazy_imports=all", "-c", program], capture_output=True, text=True)

    assert done.stdout == "hello\n", done.stderr
