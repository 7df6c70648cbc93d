"""Mistakes in the table of gRPC calls are reported on import, with what to change."""

from __future__ import annotations

import pytest

from agi.core.dht.node.grpc import requests
from agi.core.dht.node.grpc.calls import CALLS, check_calls


def test_a_row_without_a_method_is_named() -> None:
    with pytest.raises(ImportError, match=r"without a call in dht.proto .*: Tuoch$"):
        check_calls({**CALLS, "Tuoch": CALLS["Touch"]})


def test_a_converter_for_other_requests_is_refused() -> None:
    with pytest.raises(ImportError, match=r"Scan: update\(\) must accept a ScanRequest"):
        check_calls({**CALLS, "Scan": CALLS["Scan"]._replace(to_message=requests.update)})


def test_audit_keys_from_a_missing_field_are_refused() -> None:
    with pytest.raises(ImportError, match=r"BatchPut: the row's `keys` must read fields of BatchPutRequest"):
        check_calls({**CALLS, "BatchPut": CALLS["BatchPut"]._replace(keys=CALLS["Put"].keys)})
