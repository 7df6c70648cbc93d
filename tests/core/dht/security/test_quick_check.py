"""An identity file loads alike with OpenSSL alone and with `cryptography`."""

from __future__ import annotations

import itertools
import ssl
import subprocess
import sys

import pytest
from certificates import PARTS, Certificates, shake_hands
from waiting import HANG_S

from agi.core.dht.security import identity


def test_the_quick_check_accepts_only_what_the_full_one_does(tmp_path):
    ours = Certificates(tmp_path / "ours")
    other = Certificates(tmp_path / "other")
    files = [ours.make("ann", "writer"), ours.make("expired", "writer", days=-1), other.make("bob", "reader")]
    keys, leaves, authorities = zip(*(PARTS.findall(path.read_bytes()) for path in files), strict=True)
    trusted = [*authorities[1:], b"".join(authorities[1:]), leaves[0], leaves[2] + authorities[0]]
    accepted = 0
    for packed in map(b"".join, itertools.product(keys, [*leaves, authorities[0]], trusted)):
        quick = identity._load_quickly(packed)
        if quick is not None:
            assert quick[:3] == identity._load(packed, "the file")[:3]
            accepted += 1
    assert accepted == 4, "ann and bob, each with their own CA or with both"


def test_the_client_still_verifies_nodes_afterwards(tmp_path):
    user = Certificates(tmp_path / "ours").user("client")
    assert user.client.check_hostname
    with pytest.raises(ssl.SSLCertVerificationError):
        shake_hands(Certificates(tmp_path / "other").node("n0"), user)


@pytest.mark.real_time
def test_a_client_does_not_import_cryptography(tmp_path):
    program = f"import sys, {identity.__name__} as m; m.identity_of(sys.argv[1]); exit('cryptography' in sys.modules)"
    path = Certificates(tmp_path).make("ann", "writer")
    subprocess.run([sys.executable, "-c", program, path], check=True, timeout=HANG_S)
