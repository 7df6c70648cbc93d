"""The examples in docs/integrations.md run unmodified, each in its own process."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

PAGE = (Path(__file__).parents[2] / "docs/integrations.md").read_text(encoding="utf-8")
SECTIONS = re.findall(r"^## ([^\n]+)\n(.*?)(?=^## |\Z)", PAGE, re.MULTILINE | re.DOTALL)
PROGRAMS = [
    pytest.param(program, id=heading)
    for heading, text in SECTIONS
    for program in re.findall(r"^```python\n(.*?)^```", text, re.MULTILINE | re.DOTALL)
]


@pytest.mark.parametrize("program", PROGRAMS)
def test_documented_program_runs(program: str, nodes: str, tmp_path: Path) -> None:
    file = tmp_path / "program.py"
    file.write_text(program.replace("localhost:7000", nodes), encoding="utf-8")
    for _ in range(2):  # A reader may run it again, with the data of the first run.
        done = subprocess.run(
            [sys.executable, file], cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False
        )
        assert (done.returncode, done.stderr) == (0, "")
