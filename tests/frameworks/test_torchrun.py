"""The torchrun rendezvous: the backend and store contracts, and a job whose first host fails."""

from __future__ import annotations

import contextlib
import os
import pickle
import re
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from torch.distributed import DistNetworkError, DistStoreError, PrefixStore
from torch.distributed.elastic.rendezvous import RendezvousClosedError, RendezvousConnectionError, RendezvousParameters
from torch.distributed.elastic.rendezvous.registry import get_rendezvous_handler
from torch.distributed.launcher import LaunchConfig
from waiting import blocking_until

from agi.core.dht import SyncDHTClient
from agi.core.dht.integrations.torchrun import AgentStore, DHTRendezvousBackend

TRAIN = Path(__file__).parents[2] / "examples/train.py"


@pytest.fixture
def backend(client, prefix):
    return DHTRendezvousBackend(client, run_id="job", prefix=prefix)


@pytest.fixture
def store(backend):
    """As the agents use it: torch calls the methods from C++."""
    store = AgentStore(backend, f"{backend.prefix}store:")
    yield PrefixStore("round", store)  # It does not keep the Python object alive.


def test_the_first_state_wins(backend):
    assert backend.get_state() is None
    assert backend.set_state(b"old", token=7) is None
    state, token, is_ours = backend.set_state(b"first")
    assert (state, is_ours) == (b"first", True)
    assert backend.get_state() == (b"first", token)
    assert backend.set_state(b"second") == (b"first", token, False)


def test_set_state_requires_the_current_token(backend):
    _, first, _ = backend.set_state(b"1")
    _, second, is_ours = backend.set_state(b"2", first)
    assert is_ours
    assert second != first
    for stale in (first, "no token", ()):
        assert backend.set_state(b"3", stale) == (b"2", second, False)
    assert backend.set_state(b"3", second)[::2] == (b"3", True)


def test_basic_store_operations(store):
    assert not store.check(["a"])
    store.set("a", "1")
    assert store.get("a") == b"1"
    assert store.check(["a"])
    assert [store.add("n", 2), store.add("n", 3)] == [2, 5]
    store.multi_set(["b", "c"], ["2", "3"])
    assert store.multi_get(["b", "c", "a"]) == [b"2", b"3", b"1"]
    store.append("a", "0")
    assert store.get("a") == b"10"
    assert store.delete_key("a")
    assert not store.check(["a"])


def test_compare_set(store):
    assert store.compare_set("a", "other", "1") == b"other"
    assert not store.check(["a"])
    assert store.compare_set("a", "", "1") == b"1"
    assert store.compare_set("a", "", "2") == b"1"
    assert store.compare_set("a", "1", "2") == b"2" == store.get("a")


def test_a_store_waits_for_keys(store):
    with pytest.raises(DistStoreError, match=r"timed out waiting for round/a after 0\.05 s"):
        store.wait(["a"], timedelta(seconds=0.05))
    timer = threading.Timer(0.1, store.set, ("a", "1"))
    timer.start()
    assert store.get("a") == b"1"
    timer.join()


def test_errors_use_the_torch_exception_types(nodes):
    client = SyncDHTClient()
    client.connect(nodes)
    backend = DHTRendezvousBackend(client, run_id="job")
    client.close()
    with pytest.raises(RendezvousConnectionError, match="cannot be reached"):
        backend.get_state()
    with pytest.raises(DistNetworkError, match="cannot be reached"):
        AgentStore(backend, "s:").set("a", "1")
    with pytest.raises(RendezvousConnectionError, match="--rdzv-endpoint"):
        get_rendezvous_handler(RendezvousParameters("dht", "no port", "job", 1, 1))


def test_every_option_is_honoured_or_reported_and_none_fails_the_job(nodes, prefix, caplog):
    def timeouts(**options) -> list[float]:
        job = RendezvousParameters("dht", nodes, "job", 1, 1, "127.0.0.1", prefix=prefix, **options)
        found = get_rendezvous_handler(job).settings.timeout
        return [each.total_seconds() for each in (found.join, found.last_call, found.close, found.heartbeat)]

    assert timeouts(**LaunchConfig(1, 1, 1).rdzv_configs) == timeouts()
    assert timeouts(join_timeout="6", last_call_timeout="7", close_timeout="8", heartbeat_timeout="9") == [6, 7, 8, 9]
    assert timeouts(cas_backoff_max_seconds="1") == timeouts()  # torch 2.16 reads it.
    assert not caplog.records
    assert timeouts(timeout="7", read_timeout="7", is_host="1", store_type="tcp", identiy="ann.pem") == timeouts()
    assert "have no effect: identiy, is_host, read_timeout, store_type, timeout. " in caplog.text


def test_finished_job_raises_rendezvous_closed(nodes, prefix):
    for _ in range(2):
        job = RendezvousParameters("dht", nodes, "job", 1, 1, "127.0.0.1", prefix=prefix, last_call_timeout=1)
        handler = get_rendezvous_handler(job)
        if handler.is_closed():
            break
        assert (handler.next_rendezvous().rank, handler.shutdown()) == (0, True)
    with pytest.raises(RendezvousClosedError, match="give each job an --rdzv-id of its own"):
        handler.next_rendezvous()


def test_a_reused_id_starts_clean(nodes, client, prefix):
    def run():
        job = RendezvousParameters("dht", nodes, "job", 2, 2, "127.0.0.1", prefix=prefix)
        handlers = [get_rendezvous_handler(job) for _ in range(2)]
        with ThreadPoolExecutor(2) as pool:
            joined = [*pool.map(lambda handler: handler.next_rendezvous(), handlers)]
        assert len({each.bootstrap_store_info.master_port for each in joined}) == 1
        assert sorted(each.store.add("barrier", 1) for each in joined) == [1, 2]
        assert all(handler.shutdown() for handler in handlers)

    run()
    assert client.delete(f"{prefix}job", consistency="ALL")  # The state expires long before the agents' keys.
    run()


def test_jobs_without_an_id_are_isolated(nodes, prefix, monkeypatch, caplog):
    def handler(agents: int):
        job = RendezvousParameters("dht", nodes, "none", agents, agents, "127.0.0.1", prefix=prefix)
        return get_rendezvous_handler(job)

    assert [(each.next_rendezvous().world_size, each.get_run_id()) for each in (handler(1), handler(1))] == [
        (1, "none"),
        (1, "none"),
    ]
    keys = []
    for number in "778":
        monkeypatch.setenv("SLURM_JOB_ID", number)
        keys.append(handler(2)._state_holder._backend._key)
    assert keys[0] == keys[1] != keys[2]
    assert not caplog.records
    monkeypatch.delenv("SLURM_JOB_ID")
    with pytest.raises(ValueError, match="needs an --rdzv-id"):
        handler(2)


def test_an_agent_that_never_got_a_slot_reports_it(nodes, prefix):
    # No heartbeats, against which the late agent's conditional write could lose every time on a busy machine.
    job = RendezvousParameters("dht", nodes, "job", 1, 1, "127.0.0.1", prefix=prefix, keep_alive_interval=600)
    first = get_rendezvous_handler(job)
    late = get_rendezvous_handler(job)
    first.next_rendezvous()
    with ThreadPoolExecutor(1) as pool:
        joining = pool.submit(late.next_rendezvous)
        holder = first._state_holder
        try:  # `is_closed` refreshes the state.
            blocking_until(lambda: joining.done() or first.is_closed() or holder.state.redundancy_list, every_s=0.1)
            assert not joining.done()
        finally:
            first.shutdown()
        with pytest.raises(RendezvousClosedError, match="ended before a slot became free"):
            joining.result()


@pytest.fixture
def agents(nodes, prefix):
    """Two agents of a running job, whose heartbeats the test sends."""
    job = RendezvousParameters("dht", nodes, "job", 2, 2, "127.0.0.1", prefix=prefix, keep_alive_interval=600)
    handlers = [get_rendezvous_handler(job) for _ in range(2)]
    with ThreadPoolExecutor(2) as pool:
        [*pool.map(lambda handler: handler.next_rendezvous(), handlers)]
    for handler in handlers:
        handler._stop_heartbeats()
        handler._state_holder._cache_duration = 0
    return handlers


def age_heartbeats(*agents) -> None:
    holder = agents[0]._state_holder
    holder.sync()
    for agent in agents:
        holder.state.last_heartbeats[agent._this_node] -= timedelta(hours=1)
    assert holder._backend.set_state(pickle.dumps(holder.state), holder._token)[2]


def test_agents_resume_their_heartbeats_after_an_outage(agents):
    age_heartbeats(*agents)
    for agent in agents:
        agent._keep_alive()
    for agent in agents:
        assert agent.num_nodes_waiting() == 0
        state = agent._state_holder.state
        assert len(state.participants) == 2
        assert min(state.last_heartbeats.values()) > datetime.now(UTC) - timedelta(minutes=10)


def test_an_agent_that_was_dropped_joins_again(agents):
    first, dropped = agents
    age_heartbeats(dropped)
    first._state_holder.sync()
    first._state_holder.mark_dirty()
    assert (first.num_nodes_waiting(), dropped.num_nodes_waiting()) == (0, 1)


def test_torch_knows_the_backend_whichever_is_imported_first():
    program = (
        "import agi.core.dht.integrations.torchrun\n"
        "from torch.distributed.elastic.rendezvous import rendezvous_handler_registry as known\n"
        "assert 'dht' in known._registry"
    )
    subprocess.run([sys.executable, "-c", program], check=True, timeout=100)


def children(process: int) -> list[int]:
    """Starts again if a thread ends during the scan, because its children then move to another thread."""
    while True:
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            found = [each.read_text().split() for each in Path(f"/proc/{process}/task").glob("*/children")]
            return [int(each) for some in found for each in some]


def test_training_survives_the_loss_of_its_first_host(nodes, tmp_path):
    """Three agents simulate three hosts. The rank 0 agent is killed, and a fourth replaces it."""
    command = [sys.executable, "-m", "torch.distributed.run", "--nnodes=3", "--nproc-per-node=1", "--max-restarts=3"]
    command += [
        f"--rdzv-id={tmp_path.name}",
        "--rdzv-backend=dht",
        f"--rdzv-endpoint={nodes}",
        "--local-addr=127.0.0.1",
    ]
    command += ["--rdzv-conf=keep_alive_interval=1,keep_alive_max_attempt=3,last_call_timeout=1", str(TRAIN)]
    agents = []

    def start() -> None:
        log = tmp_path / f"{len(agents)}.log"
        environment = {**os.environ, "AGI_DHT_CONNECT": nodes, "OMP_NUM_THREADS": "1"}
        with log.open("wb") as file:
            agent = subprocess.Popen(command, stdout=file, stderr=file, env=environment, start_new_session=True)
        agents.append((agent, log))

    def until(pattern: str) -> int:
        """Returns the agent that printed this text."""
        end = time.monotonic() + 90
        while time.monotonic() < end:
            for number, (_, log) in enumerate(agents):
                if re.search(pattern, log.read_text()):
                    return number
            threading.Event().wait(0.2)
        raise AssertionError([log.read_text()[-3000:] for _, log in agents])

    try:
        for _ in range(3):
            start()
        first = until("rank 0 of 3 begins at step 0")
        until("saved step 20")
        for process in (agents[first][0].pid, *children(agents[first][0].pid)):
            os.kill(process, signal.SIGKILL)
        start()
        until(r"rank 0 of 3 begins at step [1-9]")
        assert [agent.wait(90) for agent, _ in agents if agent is not agents[first][0]] == [0, 0, 0]
    finally:
        for agent, _ in agents:
            if agent.poll() is None:
                os.killpg(agent.pid, signal.SIGKILL)
                agent.wait()
