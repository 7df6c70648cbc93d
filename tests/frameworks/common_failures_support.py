"""Uses an integration, also in a forked process."""

from __future__ import annotations

import os

from integration_cases import Case


def use(case: Case, integration, name: str) -> None:
    """Stores a value and reads it back."""
    case.store(integration, name, f"text of {name}")
    assert case.find(integration, name) == (f"text of {name}" if case.keeps else None)


def in_fork(call) -> str:
    """Returns the error that a call raises in a forked process, if any."""
    reading, writing = os.pipe()
    child = os.fork()
    if not child:
        try:
            call()
        except BaseException as error:  # noqa: BLE001  # Reported to the parent.
            os.write(writing, f"{error!r} {error.__cause__!r}".encode()[:4000])
        finally:
            os._exit(0)
    os.close(writing)
    with os.fdopen(reading, "rb") as pipe:
        found = pipe.read().decode()
    os.waitpid(child, 0)
    return found
