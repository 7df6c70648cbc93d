"""A linearizability checker for histories of operations (testing/history.py, design/histories.md).

- testing/linearizability/checker.py: the search and its result
- testing/linearizability/models.py: sequential models of a register and a lock, and the interface for custom models
- testing/linearizability/__main__.py: the command `python -m agi.core.dht.testing.linearizability FILE...`
"""

from agi.core.dht.testing.linearizability.checker import LIMIT, Result, Verdict, Violation, check
from agi.core.dht.testing.linearizability.models import UNTOLD, LockModel, Model, RegisterModel, State, Step

__all__ = [
    "LIMIT",
    "UNTOLD",
    "LockModel",
    "Model",
    "RegisterModel",
    "Result",
    "State",
    "Step",
    "Verdict",
    "Violation",
    "check",
]
