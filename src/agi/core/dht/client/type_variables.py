"""The type variables of the public generic classes. Each defaults to Any, so that a bare `Queue` is a valid type."""

import sys
from typing import Any

if sys.version_info >= (3, 13):
    from typing import TypeVar
else:
    from typing_extensions import TypeVar

__all__ = ["Body", "Returned", "Returned_co", "TypeVar", "Value"]

Value = TypeVar("Value", default=Any)
Body = TypeVar("Body", default=Any)
Returned = TypeVar("Returned", default=Any)
"""What a job's function returns, and so its result."""
Returned_co = TypeVar("Returned_co", covariant=True, default=Any)
