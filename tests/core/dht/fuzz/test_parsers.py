"""Each parser raises only its declared errors, whatever the input. `make fuzz` tries more inputs."""

from __future__ import annotations

import msgspec
import pytest
from parsers import DEEP, PARSERS, TOPOLOGY, Parser, broken_register
from run import Found, fuzz


@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("name", PARSERS)
def test_parser_returns_a_value_or_raises_a_declared_error(name: str, seed: int) -> None:
    for sample in PARSERS[name].samples[:3]:
        PARSERS[name].read(sample)
    fuzz(name, seed, 100)


FOUND = {
    "a field nested without end": ("frames", DEEP),
    "half a letter": ("topology", TOPOLOGY.packed.replace(b"host0", b"host\xff")),
    "a ring of too many points": ("topology", msgspec.structs.replace(TOPOLOGY, virtual_nodes=1 << 40).packed),
    "a register that expired before 1970": ("records, forged", broken_register(-4)),
    "a hint that is none": ("hints", b"\xc0"),
}


@pytest.mark.parametrize("what", FOUND)
def test_past_fuzzer_findings_are_refused(what: str) -> None:
    name, data = FOUND[what]
    with pytest.raises(PARSERS[name].errors):
        PARSERS[name].read(data)


def test_fuzzer_detects_an_undeclared_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(PARSERS, "faulty", Parser(lambda data: data.index(b"a"), (KeyError,), [b"aa"]))
    with pytest.raises(Found, match="ValueError"):
        fuzz("faulty", 0)
