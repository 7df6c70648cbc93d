"""Runs the commands that refusals suggest, as they are printed, in a shell that lacks the node's environment."""

from __future__ import annotations

import json
import os
import re
import shlex
import sys
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from accounts_harness import CLI, OTHER, OWNER, ROOT, SERVER, Account, shared_folder
from certificates import site_authority
from hosts_harness import SUBNET, hosts, name_all
from waiting import until

from agi.core.dht.security.pem import key_to_pem

pytestmark = [pytest.mark.root, pytest.mark.linux, pytest.mark.long]

NAMES = {f"dht-{number}": f"{SUBNET}.{number}" for number in (1, 2, 3)}
SERVE = (*SERVER, "--set", "cluster.expected_nodes=1")
PUT = (*CLI, "put", "k", "v")
FETCH = "import sys, urllib.request as web; print(web.urlopen(sys.argv[1]).read().decode())"
WITHOUT_SOCK_DIAG = """
import runpy, sys
from agi.core.dht import system

system.client_user_id = system.server_user_id = lambda sock: None
runpy.run_module(sys.argv.pop(1), run_name="__main__")
"""
REDIS_CLIENT = "import redis; redis.Redis(protocol=2).set('k', 'v')"


@pytest.fixture
def folder():
    with shared_folder() as made:
        (made / "bin").mkdir()
        write_script(made / "bin/agi-dht", f'exec {shlex.join(CLI)} "$@"')
        yield made


def write_script(path: Path, text: str) -> None:
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)


def suggestions(text: str, words: str) -> list[str]:
    return re.findall(rf"`([^`]*{words}[^`]*)`", text)


def in_shell(folder: Path, command: str) -> tuple[str, ...]:
    return f"PATH={folder}/bin:{os.environ['PATH']}", "sh", "-c", command


def logged(node, event: str) -> list[dict]:
    return [json.loads(line) for line in node.said().splitlines() if f'"{event}"' in line]


@pytest.mark.parametrize("is_relative", [False, True], ids=["absolute", "relative"])
async def test_nodes_with_their_own_home_form_and_a_newcomer_cannot_break_them(is_relative, folder):
    async with hosts(folder, 3) as all_hosts, AsyncExitStack() as stack:
        name_all(folder, NAMES)
        accounts = [Account(host, OWNER, folder / host.name) for host in all_hosts]
        # The hosts share a file system, so each has its own directory, and ssh translates the path.
        write_script(folder / "bin/ssh", 'sed "/^home=/s/dht-[0-9]/$1/" | sh')

        async def start(account, peers):
            home = "my state" if is_relative else account.work / "my state"
            command = f"AGI_DHT_HOME={home}", *SERVER, "--peers", ",".join(f"{peer}:7000" for peer in peers)
            node = await stack.enter_async_context(account.running(*command))
            return node, f"AGI_DHT_HOME={account.work}/my state"

        async def advice_of(node):
            await until(lambda: suggestions(node.said(), "certs copy"))
            return suggestions(node.said(), "certs copy")[:2]

        first, home = await start(accounts[0], ["dht-2"])
        await start(accounts[1], ["dht-1"])
        outward, _ = await advice_of(first)
        assert "dht-2:" in await accounts[0].run(*in_shell(folder, outward))
        await accounts[0].run(home, *PUT)
        await until(lambda: not (accounts[0].work / "my state/certs/ca.unused").exists())

        newcomer, new_home = await start(accounts[2], ["dht-1"])
        outward, inward = await advice_of(newcomer)
        assert "--replace" in (await accounts[2].attempt(*in_shell(folder, outward))).stderr
        await accounts[0].run(home, *PUT, "--consistency", "all")
        await accounts[0].run(*in_shell(folder, inward.replace("work-dht-3", "work-dht-1", 1)))
        await accounts[2].run(new_home, *PUT)


async def test_nodes_of_one_host_with_different_homes_name_the_copy(folder):
    async with hosts(folder, 1) as (one,):
        owner = Account(one, OWNER, folder / "owner")
        serve = *SERVER, "--set", "security.admit_owner=false"
        async with (
            owner.running("AGI_DHT_HOME=a", *serve, "--port", "7000", "--peers", "localhost:7001") as node,
            owner.running("AGI_DHT_HOME=b", *serve, "--port", "7001", "--peers", "localhost:7000"),
        ):
            await until(lambda: suggestions(node.said(), "certs copy"))


async def test_another_user_of_the_host_is_admitted_by_either_sides_advice(folder):
    async with hosts(folder, 1) as (one,):
        owner, other = Account(one, OWNER, folder / "owner"), Account(one, OTHER, folder / "other")
        async with owner.running("AGI_DHT_HOME=state", *SERVE, "--set", "redis.port=6379") as node:
            refusal = (await other.attempt(*PUT)).stderr
            assert "certs copy" not in refusal
            await other.attempt(sys.executable, "-c", FETCH, "http://localhost:7000/metrics")
            await until(lambda: logged(node, "request_refused"))
            [by_client] = suggestions(refusal, "certs user")
            [by_node] = suggestions(logged(node, "request_refused")[0]["error"], "certs user")
            for command in (f"AGI_DHT_HOME=state {by_client}", f"cd / && {by_node}"):
                identity = other.home / "me.pem"
                identity.touch(0o600)
                identity.write_text(await owner.run(*in_shell(folder, command)))
                os.chown(identity, OTHER, OTHER)
                await other.run(*PUT, "--identity", identity)

            for _ in range(2):
                assert "redis.allow_users" in (await other.attempt(sys.executable, "-c", REDIS_CLIENT)).stderr
            await other.attempt("AGI_DHT_INSECURE=1", *PUT)
            [line] = logged(node, "redis_client_refused")
            assert f"id {OTHER}" in line["error"]
            assert "certs user" in logged(node, "plaintext_refused")[0]["error"]
            metrics = await owner.run(sys.executable, "-c", FETCH, "http://localhost:7000/metrics")
            assert float(re.search(r"^dht_links_refused_total\S* (\S+)", metrics, re.MULTILINE)[1]) >= 4

            async def is_hasty_client_logged():
                await owner.run("bash", "-c", "echo PING >/dev/tcp/127.0.0.1/6379")
                return "closed its connection" in node.said()

            await until(is_hasty_client_logged)


async def test_after_sudo_the_user_serves_other_hosts_and_sees_keys_at_the_printed_address(folder):
    async with hosts(folder, 1) as (one,):
        owner = Account(one, OWNER, folder / "owner")
        async with Account(one, ROOT, folder / "root", HOME=str(owner.home)).running(*SERVE):
            pass
        address = f"{SUBNET}.1:7000"
        async with owner.running(*SERVE, "--host", "0.0.0.0", "--advertise", address):
            await owner.run(*PUT)
            assert "v" in await owner.run(sys.executable, "-c", FETCH, f"http://{address}/console/value?key=k")


async def test_a_client_host_gets_back_in_after_admin_is_revoked(folder):
    async with hosts(folder, 2) as (one, two):
        server = Account(one, OWNER, folder / "server")
        first, second = (Account(two, OWNER, folder / name) for name in ("first", "second"))
        connect = "--connect", f"{SUBNET}.1:7000"
        async with server.running(*SERVE, "--host", "0.0.0.0", "--advertise", connect[1]):
            await server.run(*CLI, "certs", "copy", "first", "second", "--rsh", f"sh -c 'HOME={folder}/$0 sh'")
            assert "admin is revoked" in await first.run(*CLI, "access", "revoke", "admin", *connect)
            await first.run(*PUT, *connect)

            [command] = suggestions((await second.attempt(*PUT, *connect)).stderr, "certs user")
            await second.run("HOME=/nonexistent", *in_shell(folder, command))
            await second.run(*PUT, *connect)


async def test_a_node_on_loopback_starts_with_an_expired_ca_and_says_how_to_replace_it(folder):
    async with hosts(folder, 1) as (one,):
        owner = Account(one, OWNER, folder / "owner")
        certs = owner.home / ".agi-dht/certs"
        await owner.run("mkdir", "-p", "-m", "700", certs)
        await owner.run("touch", certs / "ca.key")
        key, certificate = site_authority(days=-1)
        (certs / "ca.key").write_bytes(key_to_pem(key) + certificate)
        async with owner.running(*SERVE) as node:
            await owner.run(*PUT)
            [command] = suggestions(logged(node, "no_personal_ca")[0]["advice"], "certs rotate")
        await owner.run(*in_shell(folder, command))
        async with owner.running(*SERVE, "--set", "security.admit_owner=false"):
            await owner.run(*PUT)


async def test_a_node_says_at_its_start_that_the_kernel_names_no_user(folder):
    async with hosts(folder, 1) as (one,):
        owner = Account(one, OWNER, folder / "owner")
        sandbox = sys.executable, "-c", WITHOUT_SOCK_DIAG
        async with owner.running(*sandbox, *SERVE[2:]) as node:
            await owner.run(*sandbox, *PUT[2:])
            [line] = logged(node, "users_not_recognized")
            assert "allow_users" not in line["advice"]
            assert "refused" not in node.said()
