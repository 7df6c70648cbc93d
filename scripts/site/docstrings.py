"""A Griffe extension that adapts the docstrings, which are written for editors and `help`, to the site."""

from __future__ import annotations

import re
from pathlib import Path

import griffe

_ERRORS = re.findall(
    r"^class ([A-Z]\w+)\(", (Path(__file__).parents[2] / "src/agi/core/dht/errors.py").read_text("utf-8"), re.M
)
_MENTION = re.compile(
    r"^>>> .*(?:\n.+)*|(?<=\n\n)(?: {4}.*\n?)+"  # an example, which stays as it is
    rf"|`?\b(?P<error>{'|'.join(_ERRORS)})\b(?![.(]\w)`?"
    r"|`[^`]+`"
    r"|\bdocs/(?P<page>[\w/-]+\.md(?:#[\w-]+)?)",
    re.M,
)


def _linked(mention: re.Match[str]) -> str:
    if name := mention["error"]:
        whole = mention[0].startswith("`") == mention[0].endswith("`")
        return f"[`{name}`][agi.core.dht.errors.{name}]" if whole else mention[0]
    if page := mention["page"]:
        return f"[{mention[0]}](../{page})"
    return f"```pycon\n{mention[0]}\n```" if mention[0].startswith(">>>") else mention[0]


class Links(griffe.Extension):
    """Links the errors and pages that a docstring names, and hides undocumented attributes."""

    def on_instance(self, *, obj: griffe.Object, **_: object) -> None:
        if obj.docstring is not None:
            obj.docstring.value = _MENTION.sub(_linked, obj.docstring.value)

    def on_class_members(self, *, cls: griffe.Class, **_: object) -> None:
        for name, member in list(cls.members.items()):
            if not member.is_alias and member.labels == {"instance-attribute"} and "__init__" in cls.members:
                if member.docstring is None:
                    cls.del_member(name)
                else:
                    member.value = None  # It is an expression over the constructor's local variables.
