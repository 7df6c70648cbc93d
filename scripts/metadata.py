"""Build hooks: generate the description and links for a package index, where the README's relative links would break;
and bundle the pages in docs/ and the files that they link to, for `agi-dht docs`.

The environment variable AGI_DHT_REPOSITORY holds the URL of the published repository, such as
https://github.com/NAME/agi-hpc. Without it the description has no links to other files.
"""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface
from hatchling.metadata.plugin.interface import MetadataHookInterface

_LINK = re.compile(r"\[([^\]]+)\]\((?!https?://|#)([^)]+)\)")


def described(readme: str, repository: str, version: str) -> str:
    """Returns the README with absolute links, or without links to files.

    >>> described("[client](docs/client.md), [web](https://example.org)", "https://example.org/dht", "1.0")
    '[client](https://example.org/dht/blob/v1.0/docs/client.md), [web](https://example.org)'
    >>> described("[client](docs/client.md)", "", "1.0")
    'client'
    """
    return _LINK.sub(rf"[\1]({repository}/blob/v{version}/\2)" if repository else r"\1", readme)


def linked_files(root: Path) -> set[str]:
    """Returns the paths of the files outside docs/ and src/ that the pages link to, directly or through each other."""
    root = root.resolve()
    found: set[str] = set()
    pending = list(root.glob("docs/**/*.md"))
    while pending:
        page = pending.pop()
        for _, link in _LINK.findall(page.read_text(encoding="utf-8")):
            target = (page.parent / link.partition("#")[0]).resolve()
            for file in target.glob("[!.]*") if target.is_dir() else [target]:
                path = file.relative_to(root).as_posix() if file.is_file() else None
                if path is not None and path not in found and not path.startswith(("docs/", "src/")):
                    found.add(path)
                    pending += [file] if file.suffix == ".md" else []
    return found


class Description(MetadataHookInterface):
    PLUGIN_NAME = "description"

    def update(self, metadata: dict[str, Any]) -> None:
        repository = os.environ.get("AGI_DHT_REPOSITORY", "").rstrip("/")
        version = metadata["version"]
        text = described(Path(self.root, "README.md").read_text(encoding="utf-8"), repository, version)
        metadata["readme"] = {"content-type": "text/markdown", "text": text}
        if repository:
            metadata["urls"] = {
                "Repository": repository,
                "Documentation": f"{repository}/tree/v{version}/docs",
                "Changelog": f"{repository}/blob/v{version}/CHANGELOG.md",
            }


class Contents(BuildHookInterface[Any]):
    PLUGIN_NAME = "contents"

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        if version != "editable":  # There the pages are read where they lie.
            for page in Path(self.root).glob("docs/**/*.md"):
                build_data["force_include"][str(page)] = f"agi/core/dht/{page.relative_to(self.root).as_posix()}"
            for path in linked_files(Path(self.root)):
                build_data["force_include"][str(Path(self.root, path))] = f"agi/core/dht/docs/repository/{path}"
