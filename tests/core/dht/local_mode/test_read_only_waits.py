"""No write reaches a read-only store, so each wait returns what is there, or raises ReadOnly at once."""

from __future__ import annotations

from unittest import mock

import pytest
from waiting import NEVER_S

from agi.core.dht import JobFailed, ReadOnly, SyncDHTClient
from agi.core.dht.cli.app import main

pytestmark = pytest.mark.real_time
FRAMES = [f"frame {number}" for number in range(300)]


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    directory = tmp_path_factory.mktemp("store")
    with SyncDHTClient.open(directory, timeout=30) as client:
        client.put_many({"k:1": b"1", "k:2": b"2"})
        film = client.queue("film")
        film.submit_many([b"frame"] * len(FRAMES), keys=FRAMES)
        film.work(bytes.upper, idle=0)
        film.submit(b"", key="failed")
        film.take(timeout=30).fail("no light", retry=False)
        film.submit(b"", key="movie", after=[film.submit(b"", key="sound")])
        client.stream("log").append(b"line")
        client.queue("done").add(b"")
        client.queue("done").work(bytes.upper, idle=0)
    return directory


@pytest.fixture(params=["asked", "not writable"])
def client(store, request):
    with (
        mock.patch("agi.core.dht.client.cluster.local_mode.is_read_only", return_value=True),
        SyncDHTClient.open(store, read_only=request.param == "asked") as client,
    ):
        yield client


def next_change(client, timeout):
    with client.watch(prefix="k:") as watch:
        assert [watch.next(timeout).key for _ in range(3)] == ["k:1", "k:2", ""]
        watch.next(timeout)


def change_of_copy(client, timeout):
    with client.copy("k:") as copy:
        copy.catch_up(timeout)
        try:
            copy.changed(timeout)
        finally:
            assert dict(copy) == {"k:1": b"1", "k:2": b"2"}


WAITS = {
    "'sound'.* is unfinished": lambda client, timeout: client.queue("film").handle(key="sound").result(timeout),
    "'movie'.* is unfinished": lambda client, timeout: client.queue("film").handle(key="movie").result(timeout),
    "'film' has unfinished jobs": lambda client, timeout: client.queue("film").join(timeout=timeout),
    "'film' has unfinished": lambda client, timeout: client.queue("film").join(timeout=timeout, progress=print),
    "'k:3' does not exist": lambda client, timeout: client.wait_for("k:3", timeout=timeout),
    "keys have not changed": next_change,
    "have not changed": change_of_copy,
}
WRITERS = [
    lambda client: client.queue("done").take(),
    lambda client: client.queue("done").work(bytes.upper),
    lambda client: client.queue("film").take(),
    lambda client: list(client.queue("done").map([b""])),
    lambda client: client.lock("lock").__enter__(),
    lambda client: client.semaphore("semaphore", 1).__enter__(),
    lambda client: client.rate_limit("calls", per_second=1).reserve(),
    lambda client: client.barrier("step", rank=0, size=2),
    lambda client: client.barrier("step", rank=1, size=2),
]


@pytest.mark.parametrize("timeout", [None, NEVER_S])
def test_a_wait_for_what_is_not_there_raises_at_once(client, store, timeout):
    for state, wait in WAITS.items():
        with pytest.raises(ReadOnly, match=f"{state}.*{store.name}"):
            wait(client, timeout)


@pytest.mark.parametrize("wait", WRITERS)
def test_so_does_a_wait_that_would_end_in_a_write(client, wait):
    with pytest.raises(ReadOnly):
        wait(client)


def test_a_wait_returns_what_is_there(client):
    assert client.wait_for("k:1") == b"1"
    assert client.queue("done").join().done == 1
    assert client.queue("film").handle(key=FRAMES[0]).result() == b"FRAME"
    with pytest.raises(JobFailed, match="no light"):
        client.queue("film").handle(key="failed").result()


def test_as_completed_yields_every_job_that_has_ended_before_it_raises(client):
    film = client.queue("film")
    handles = [film.handle(key=key) for key in ("movie", *FRAMES, "failed")]
    ended = []
    with pytest.raises(ReadOnly, match="'movie'"):
        ended.extend(film.as_completed(handles))
    assert set(ended) == set(handles[1:])


@pytest.mark.parametrize("job", [None, "movie"])
@pytest.mark.parametrize(("name", "stored"), [("log", [b"line"]), ("missing", [])])
def test_a_follower_yields_every_stored_event_before_it_raises(client, name, stored, job):
    follower = client.stream(name).follow(until=job and client.queue("film").handle(key=job))
    values = []
    with pytest.raises(ReadOnly, match=job or name):
        values.extend(event.value for event in follower)
    assert values == stored


def test_a_follower_ends_with_a_job_that_has_ended(client):
    follower = client.stream("log").follow(until=client.queue("film").handle(key=FRAMES[0]))
    assert [event.value for event in follower] == [b"line"]


def test_a_command_that_waits_ends_too(store, capfd):
    with mock.patch("agi.core.dht.client.cluster.local_mode.is_read_only", return_value=True):
        for command in "queue film --wait", "watch k:":
            assert main([*command.split(), "--connect", str(store)]) == ReadOnly.exit_code
            assert "waiting cannot change that" in capfd.readouterr().err
