"""What a new operator sees in the logs and from `status`, with real processes."""

import json
import re
import shlex
from contextlib import AsyncExitStack

from end_to_end.changes_processes_support import VALUES, Load, cli
from membership.quiet_logs_support import ALARMING
from process_harness import WAIT_S, node
from waiting import result_of

from agi.core.dht import DHTClient
from agi.core.dht.local import LocalCluster

# A busy machine does slow down requests and probes. test_quiet_logs.py checks the defaults, in virtual time.
PATIENT = {"observability.slow_request_ms": "60000", "health.preset": "wan"}


async def test_forming_joining_restarting_and_leaving_log_nothing_alarming(tmp_path):
    async with LocalCluster(3, tmp_path, settings=PATIENT) as cluster, DHTClient(timeout=WAIT_S) as client:
        await client.connect(cluster.addresses)
        await client.put_many(VALUES)
        load = Load(client, 2)
        await cluster.add_node()
        await result_of(client.topology, lambda topology: len(topology["members"]) == 4)
        await client.wait_healthy(WAIT_S)
        await cluster.stop_node(1)
        await cluster.start_node(1)
        await client.wait_healthy(WAIT_S)
        await client.leave("n3")
        await client.wait_healthy(WAIT_S)
        await load.end()
    lines = [json.loads(line) for log in tmp_path.glob("n?.log") for line in log.read_text().splitlines()]
    assert {"out_of_the_cluster", "peer_disconnected", "filled"} <= {line["event"] for line in lines}
    for line in lines:
        line.pop("data_folder", None)
        line.pop("where", None)
    assert [line for line in lines if line["level"] != "info" or ALARMING.search(json.dumps(line))] == []


async def test_the_printed_commands_end_a_join_that_waits_for_a_dead_node(tmp_path):
    async with LocalCluster(3, tmp_path, storage="memory") as cluster, DHTClient(timeout=WAIT_S) as client:
        await client.connect(cluster.addresses)
        await client.put_many(VALUES)
        await cluster.kill(1)
        await cluster.add_node()
        connect = "--connect", cluster.addresses[0]
        _, status = await result_of(lambda: cli("status", *connect), lambda result: "&&" in result[1])
        [commands] = re.findall(r"permanently lost: (.*)", status)
        for command in commands.split(" && "):
            code, printed = await cli(*shlex.split(command)[1:])
            assert code == 0, printed
        _, _, *arguments = shlex.split(printed.splitlines()[-1])
        port = arguments.index("--port")
        del arguments[port : port + 2]  # The test still holds the dead node's port.
        async with node(tmp_path, *arguments, "--node-id", "new", name="new"):
            await client.wait_healthy(WAIT_S)
            assert await client.get_many(VALUES, consistency="ALL") == VALUES


async def test_the_printed_command_grows_a_directory_into_a_cluster(tmp_path):
    async with await DHTClient.open(tmp_path / "state", timeout=WAIT_S) as client, AsyncExitStack() as nodes:
        await client.put_many(VALUES)
        _, status = await cli("status", "--connect", str(tmp_path / "state"), "--timeout", str(WAIT_S))
        [arguments] = re.findall(r"start two more nodes: agi-dht serve (.*)", status)
        first = await nodes.enter_async_context(node(tmp_path, *shlex.split(arguments), storage="rocksdb"))
        for name in ("second", "third"):
            await nodes.enter_async_context(node(tmp_path, "--peers", first.address, "--node-id", name, name=name))
        await result_of(lambda: cli("status", "--connect", first.address), lambda each: "fully replicated" in each[1])
        assert await client.get_many(VALUES, consistency="ALL") == VALUES
        assert len((await client.topology())["members"]) == 3
