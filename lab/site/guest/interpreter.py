"""Runs the statements that the host leaves in /box/NAME.0, /box/NAME.1 and so on, and prints the value of each file's
last expression."""

import ast
import itertools
import os
import sys
import threading
from pathlib import Path

from agi.core.dht import SyncDHTClient

names = {"os": os, "SyncDHTClient": SyncDHTClient}
for number in itertools.count():
    path = Path(f"/box/{sys.argv[1]}.{number}")
    while not path.exists():
        threading.Event().wait(0.1)
    code = ast.parse(path.read_text())
    last = code.body.pop().value if isinstance(code.body[-1], ast.Expr) else ast.Constant(None)
    try:
        exec(compile(code, path, "exec"), names)
        result = eval(ast.unparse(last), names)
    except Exception as error:  # noqa: BLE001  # The scenario judges it.
        result = f"{type(error).__name__}: {error}"
    print(f"<{number}>{result!r}</{number}>")
