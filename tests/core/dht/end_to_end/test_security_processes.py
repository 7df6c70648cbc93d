"""Node processes with TLS: what each port accepts, and certificate rotation in a running cluster."""

from __future__ import annotations

import asyncio
import contextlib
import http.client
import signal
import socket
import ssl
from pathlib import Path

import pytest
from certificates import Certificates
from process_harness import WAIT_S
from waiting import until

from agi.core.dht.client import DHTClient
from agi.core.dht.errors import AccessDenied, DHTError, IdentityRefused
from agi.core.dht.local import LocalCluster
from agi.core.dht.security.identity import identity_of
from agi.core.dht.transport.native import NativeTransport


async def test_secured_cluster_admits_only_known_identities(tmp_path: Path) -> None:
    """One cluster serves all checks below, because processes take long to start."""
    certs = tmp_path / "certs"
    settings = {"security.certs": str(certs)}
    async with LocalCluster(3, tmp_path, storage="memory", settings=settings, identity=certs / "admin.pem") as cluster:
        Certificates(certs).make("ann", "reader")
        await _check_roles(cluster)
        await _check_every_port_in_clear(cluster)
        for who, metrics in (("", 403), ("ann", 200), ("admin", 200)):
            await _check_pages(cluster, who, metrics)
        await _check_renewal(cluster)


async def _check_roles(secured: LocalCluster) -> None:
    async with (
        DHTClient(identity=secured.identity) as admin,
        DHTClient(identity=secured.folder / "certs/ann.pem") as ann,
    ):
        await admin.connect(secured.addresses)
        await ann.connect(secured.addresses)
        await admin.put("k", b"v")
        assert await ann.get("k") == b"v"
        with pytest.raises(AccessDenied):
            await ann.put("k", b"w")
        states = await admin.status()
        assert {state["security"]["tls"] for state in states.values()} == {"required"}
        assert not any(state["security"]["exposed"] for state in states.values())


async def _check_every_port_in_clear(secured: LocalCluster) -> None:
    """Probes every port of a node with each protocol that it might understand."""
    said = secured.node(0).announced
    ports = {int(said[name].rpartition(":")[2]) for name in ("address", "http_address")}
    assert _listening(said["pid"]) == ports
    for port in ports:
        for hello in (
            b"GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n",
            b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes(9),
            b"\x02\0\0\0",
        ):
            with socket.create_connection(("127.0.0.1", port), timeout=WAIT_S) as sock:
                sock.sendall(hello)
                heard = b""
                try:
                    while data := sock.recv(65536):
                        heard += data
                except ConnectionResetError:
                    pass
            assert b"dht_" not in heard
            assert b"node_id" not in heard
    async with DHTClient() as client:
        with pytest.raises(IdentityRefused, match="speaks TLS only"):
            await client.connect(secured.addresses, timeout=3)


def _listening(pid: int) -> set[int]:
    """Returns the TCP ports on which a process listens."""
    files = set()
    for path in Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):  # The node has just closed the link of an earlier client.
            files.add(str(path.readlink()))
    lines = [
        line.split() for name in ("tcp", "tcp6") for line in Path(f"/proc/net/{name}").read_text().splitlines()[1:]
    ]
    return {int(line[1].rpartition(":")[2], 16) for line in lines if line[3] == "0A" and f"socket:[{line[9]}]" in files}


async def _check_pages(secured: LocalCluster, who: str, metrics: int) -> None:
    certs = secured.folder / "certs"
    context = ssl.create_default_context(cafile=str(certs / "ca.crt"))
    if who:
        context.load_cert_chain(certs / f"{who}.pem")
    host, _, port = secured.node(0).announced["http_address"].rpartition(":")

    def ask(path: str) -> tuple[int, bytes]:
        with contextlib.closing(
            http.client.HTTPSConnection(host, int(port), context=context, timeout=WAIT_S)
        ) as connection:
            connection.request("GET", path)
            answer = connection.getresponse()
            return answer.status, answer.read()

    assert (await asyncio.to_thread(ask, "/readyz"))[0] == 200
    status, body = await asyncio.to_thread(ask, "/metrics")
    assert status == metrics
    assert (b"dht_certificate_end_seconds" in body) == (metrics == 200)


async def _check_renewal(secured: LocalCluster) -> None:
    """On SIGHUP, a node reloads the changed CA file and issues itself a new certificate."""
    trusted = secured.folder / "certs/ca.crt"
    other = Certificates(secured.folder / "later")
    trusted.write_bytes(trusted.read_bytes() + (other.folder / "ca.crt").read_bytes())
    secured.node(0).process.send_signal(signal.SIGHUP)
    await until(lambda: "certificate_loaded" in secured.log(0).read_text(), "the new certificate is in use")
    newcomer = identity_of(other.make("eve", "reader"))
    newcomer.client.load_verify_locations(cadata=trusted.read_text())
    data = NativeTransport(identity=newcomer)
    link = await data.connect(secured.node(0).announced["address"], _Silent())
    assert link.principal is not None
    assert link.principal.name == "n0"
    link.close()


class _Silent:
    def message(self, link: object, message: object) -> None: ...

    def link_closed(self, link: object, error: DHTError | None) -> None: ...
