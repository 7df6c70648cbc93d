"""The package's metadata, as shown on a package index."""

from __future__ import annotations

import re
import runpy
from pathlib import Path

REPOSITORY = Path(__file__).parents[3]
README = (REPOSITORY / "README.md").read_text(encoding="utf-8")
DESCRIBED = runpy.run_path(str(REPOSITORY / "scripts/metadata.py"))["described"]


def test_readme_links_point_to_the_repository_or_are_removed() -> None:
    page = "https://example.org/agi-hpc"
    links = re.findall(r"\]\(([^)]+)\)", DESCRIBED(README, page, "1.2"))
    assert len(links) > 20
    assert all(link.startswith(f"{page}/blob/v1.2/") for link in links)
    alone = DESCRIBED(README, "", "1.2")
    assert "](" not in alone
    assert "docs/installing.md" in alone
