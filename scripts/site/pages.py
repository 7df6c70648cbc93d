"""MkDocs hooks that turn the repository's Markdown files into the site.

The pages are written for the repository, so the site adapts to them. Its navigation is docs/index.md, a file that a
page links to outside docs/ becomes a page too, and each public module in docs/reference/api.md gets a reference page.
"""

from __future__ import annotations

import posixpath
import re
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TypeAlias

import griffe
from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files, InclusionLevel
from mkdocs.structure.pages import Page
from mkdocs.utils import get_relative_url

ROOT = Path(__file__).parents[2]
PACKAGE = "agi.core.dht"
CLIENTS = "DHTClient", "SyncDHTClient"
"""These classes are large, so each has a page of its own."""

_FENCE = re.compile(r"(^```.*?^```)", re.M | re.S)
_LINK = re.compile(r"(?<=\]\()(?![a-z]+:)([^)\s#]+)(?=[#)])")
"""The path of a relative link, without its anchor."""
_LISTED = re.compile(r"^- \[([^\]]+)\]\(([^)]+\.md)\)", re.M)
_MODULE_ROW = re.compile(rf"^\| `({PACKAGE}[\w.]*)` \|(.*)\|$", re.M)
_NAME = re.compile(r"(?<!\[)`([\w.]+)`")
_LANGUAGES = {".py": "python", ".js": "javascript", ".sh": "bash", ".proto": "protobuf", ".yml": "yaml"}
_API = "reference/api.md"
_MERMAID = "assets/mermaid/mermaid.min.js"

_Menu: TypeAlias = list[dict[str, "str | _Menu"]]
"""Entries of the navigation, each with a title and either a URI or a submenu."""

_origins: dict[str, str] = {}
"""For each page that was written by hand, its path in the repository."""
_targets: dict[str, str] = {}
"""For each name that docs/reference/api.md may mention, its identifier in the reference."""


def _outside_code(text: str, change: Callable[[str], str]) -> str:
    return "".join(part if number % 2 else change(part) for number, part in enumerate(_FENCE.split(text)))


def _resolve(origin: str, link: str) -> str:
    """Returns the path in the repository that a link in the file `origin` points to."""
    return posixpath.normpath(posixpath.join(posixpath.dirname(origin), link))


def _uri(path: str) -> str:
    """Returns the place in the site of a path in the repository."""
    if path == "docs":
        return "index.md"
    if path.startswith("docs/"):
        return path.removeprefix("docs/")
    # MkDocs would take README.md for the index of its directory.
    return f"repository/{path.removesuffix('.md').replace('README', 'readme')}.md"


def _as_page(path: str) -> str:
    """Returns a file or directory of the repository as Markdown."""
    source = ROOT / path
    if source.is_dir():
        names = sorted(each.name for each in source.iterdir() if each.is_file() and not each.name.startswith("."))
        return f"# {path}/\n\n" + "".join(f"- [{name}]({source.name}/{name})\n" for name in names)
    text = source.read_text(encoding="utf-8")
    if source.suffix == ".md":
        return text
    language = _LANGUAGES.get(source.suffix, "text")
    return f"---\nsearch: {{exclude: true}}\nhide: [toc]\n---\n# {path}\n\n`````{language}\n{text}\n`````\n"


def _linked_pages(files: Files) -> Iterator[tuple[str, str]]:
    """Yields a URI and Markdown for everything outside docs/ that can be reached by following links."""
    pending = [(file.src_uri, f"docs/{file.src_uri}", file.content_string) for file in files.documentation_pages()]
    _origins.clear()
    _origins.update({uri: origin for uri, origin, _ in pending})
    while pending:
        _, origin, text = pending.pop()
        for link in _LINK.findall(_FENCE.sub("", text)):
            path = _resolve(origin, link)
            uri = _uri(path)
            if uri.startswith("repository/") and uri not in _origins and (ROOT / path).exists():
                page = _as_page(path)
                _origins[uri] = path
                if path.endswith(".md") or (ROOT / path).is_dir():
                    pending.append((uri, path, page))
                yield uri, page


def _reference(overview: str) -> Iterator[tuple[str, str, str]]:
    """Yields the title, URI and Markdown of each reference page.

    A module's public names are its `__all__`, and those in its row of the overview. A name that several modules export
    is described under the first.
    """
    package = griffe.load(PACKAGE, search_paths=[ROOT / "src"], allow_inspection=False, resolve_aliases=True)
    described: dict[str, str] = {}
    _targets.clear()
    for path, row in _MODULE_ROW.findall(overview):
        module = package if path == PACKAGE else package[path.removeprefix(f"{PACKAGE}.")]
        names = dict.fromkeys([*_NAME.findall(row), *map(str, module.exports or ())])
        if module is package:  # They are described under their own module.
            names = [name for name in names if name not in package["errors"].exports]
        links, directives = [], []
        for name in names:
            member, identifier = module[name], f"{path}.{name}"
            first = described.setdefault(member.canonical_path, identifier)
            _targets.setdefault(name, first)
            links.append(f"[`{name}`][{first}]")
            if first != identifier:
                continue
            if name not in CLIENTS:
                # Every error would repeat the members of DHTError.
                options = "    options: {inherited_members: false}\n" if path.endswith(".errors") else ""
                directives.append(f"::: {identifier}\n{options}")
                continue
            for method in member.all_members:  # The first is DHTClient, which describes each call for both clients.
                _targets.setdefault(method, f"{identifier}.{method}")
            yield name, f"api/{identifier}.md", f"::: {identifier}\n    options: {{heading_level: 1}}\n"
        _targets[path] = path
        head = f"::: {path}\n    options: {{heading_level: 1, members: false, show_root_full_path: true}}\n"
        yield (
            path.removeprefix(f"{PACKAGE}."),
            f"api/{path}.md",
            "\n".join([head, f"**Names:** {', '.join(links)}\n", *directives]),
        )


def _navigation(text: str, api: _Menu, level: int = 2) -> _Menu:
    """Returns the menu for a section of the index: its pages, and then a submenu for each heading of this level.

    The page of the Python API becomes the submenu `api`, after the other pages.
    """
    own, *sections = text.split(f"\n{'#' * level} ")
    listed = {title: _uri(_resolve("docs/index.md", link)) for title, link in _LISTED.findall(own)}
    return [
        *({title: uri} for title, uri in listed.items() if uri != _API),
        *({title: api} for title, uri in listed.items() if uri == _API),
        *({section.partition("\n")[0]: _navigation(section, api, level + 1)} for section in sections),
    ]


def on_files(files: Files, config: MkDocsConfig) -> Files:
    def add(uri: str, content: str | bytes) -> None:
        files.append(File.generated(config, uri, content=content, inclusion=InclusionLevel.NOT_IN_NAV))

    for uri, page in list(_linked_pages(files)):
        add(uri, page)
    reference = list(_reference((ROOT / "docs/reference/api.md").read_text(encoding="utf-8")))
    for _, uri, page in reference:
        add(uri, page)
    mermaid = Path(sys.prefix, "mermaid/package")
    add(_MERMAID, (mermaid / "dist/mermaid.min.js").read_bytes())
    add("assets/mermaid/LICENSE", (mermaid / "LICENSE").read_bytes())
    add("assets/site.css", Path(__file__).with_name("site.css").read_bytes())

    api: _Menu = [{"Overview": _API}, *({title: uri} for title, uri, _ in reference)]
    config.nav = [{"Home": "index.md"}, *_navigation((ROOT / "docs/index.md").read_text(encoding="utf-8"), api)]
    return files


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    """Points links at the files' places in the site, and links the overview's names to the reference."""
    uri = page.file.src_uri
    if uri not in _origins:
        return markdown

    def moved(link: re.Match[str]) -> str:
        return posixpath.relpath(_uri(_resolve(_origins[uri], link[1])), posixpath.dirname(uri) or ".")

    def linked(name: re.Match[str]) -> str:
        return f"[{name[0]}][{_targets[name[1]]}]" if name[1] in _targets else name[0]

    if uri.startswith("repository/") and not _origins[uri].endswith(".md") and (ROOT / _origins[uri]).is_file():
        return markdown
    markdown = _outside_code(markdown, lambda text: _LINK.sub(moved, text))
    if uri == _API:
        return _outside_code(markdown, lambda text: _NAME.sub(linked, text))
    # The second word of such a fence is for the tests, and would keep the block from being recognized.
    return re.sub(r"^(```\w+) \w+$", r"\1", markdown, flags=re.M)


def on_post_page(output: str, page: Page, **_: object) -> str:
    """Loads Mermaid, which takes 3 MB, only on pages with a diagram. It must precede the theme's script."""
    if '<pre class="mermaid">' not in output:
        return output
    return output.replace("</head>", f'<script src="{get_relative_url(_MERMAID, page.url)}"></script></head>', 1)
