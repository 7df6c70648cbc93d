"""Only `make system-packages` installs system packages."""

import os
import re
import subprocess

import pytest

from lab.releases import ROOT

pytestmark = [pytest.mark.posix, pytest.mark.real_time]
SCRIPT = ROOT / "scripts/system_packages"


def test_no_other_script_runs_apt_get_install():
    paths = [ROOT / "Makefile", ROOT / ".ci/run", ROOT / "tests/containers/stack", *(ROOT / "scripts").rglob("*")]
    texts = {path: path.read_text("utf-8") for path in paths if path.is_file() and path.suffix in ("", ".py")}
    assert [path for path, text in texts.items() if re.search(r"apt-get\b.* install -", text)] == [SCRIPT]
    assert [path.name for path, text in texts.items() if "system_packages --install" in text] == ["Makefile"]


@pytest.mark.parametrize(("options", "code"), [((), 0), (("--require",), 1)])
def test_a_missing_package_is_named_with_its_command(tmp_path, options, code):
    environment = {**os.environ, "PATH": str(tmp_path)}
    ended = subprocess.run([SCRIPT, *options, "nodejs"], env=environment, capture_output=True, text=True, timeout=30)
    assert ended.returncode == code
    assert "packages: nodejs npm." in ended.stderr
    assert 'make system-packages FOR="nodejs"' in ended.stderr
