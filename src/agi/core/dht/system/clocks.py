"""A private instance of the `time` module, for clocks that are bound at import.

A test may import this package while freezegun has replaced the functions of `time`. A clock that was bound to one of
them would disagree with the event loop's for the rest of the process.
"""

from __future__ import annotations

import time
from importlib.util import module_from_spec
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    real_time = time
else:
    real_time = module_from_spec(time.__spec__)
