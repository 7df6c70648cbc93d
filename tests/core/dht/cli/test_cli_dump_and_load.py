"""`dump`, `load` and `snapshot --keep` exit with 0 only if they have lost and altered nothing."""

import json
import os
import random
import shlex
import shutil
import time
from pathlib import Path

import pytest
from waiting import blocking_until

from agi.core.dht import SyncDHTClient
from agi.core.dht.cli.commands import dump, load
from agi.core.dht.cli.transfer import changes, repeats
from agi.core.dht.cli.transfer.rows import LoadItem
from agi.core.dht.client.api.admin.snapshots import SnapshotRound
from agi.core.dht.errors import Unavailable
from agi.core.dht.storage.dir_lock import in_use
from agi.core.dht.storage.files import location_of

DUMPS = Path(__file__).parent / "dumps" / "0.16.0"
"""Written by that version, and never regenerated."""


@pytest.fixture
def client(cluster):
    with SyncDHTClient() as connected:
        connected.connect(cluster.connect)
        yield connected


@pytest.fixture
def prefix(client):
    own = f"{os.urandom(4).hex()}:"
    yield own
    client.delete_prefix(own)


def values(client, prefix):
    return {entry.key.removeprefix(prefix): entry.value for entry in client.iterate_entries(prefix)}


# --- earlier dumps


@pytest.mark.parametrize("name", ["dump.jsonl", "dump.json", "dump.jsonl.gz", "dump.json.gz", "directory"])
def test_the_dumps_of_an_earlier_version_load(dht, client, name):
    client.delete_prefix("old:")
    client.delete_prefix("queue:old:")
    run = dht("load", str(DUMPS / name), *(["--prefix", "old:"] if name == "directory" else []))
    assert run.code == 0, run.err

    expected = {"text": 'café, "quoted"'.encode(), "dir/binary": b"\0\xff", "empty": b""}
    if name.endswith(".gz"):
        expected["large"] = bytes(9 << 20)
    if name != "directory":
        expected["expiring"] = b"soon"
        entry = client.get_entry("old:expiring")
        assert 3500_000 < entry.expires_ms - entry.updated_ms <= 3600_000
        assert client.queue("old").status().waiting == 2
    assert values(client, "old:") == expected
    client.delete_prefix("old:")
    client.delete_prefix("queue:old:")


# --- repeated keys


@pytest.mark.parametrize(
    "rows",
    [
        b"key,value\na,1\nb,2\nb,2\na,3\n",
        b'{"a": 1, "b": 2, "b": 2, "a": 3}',
        b'{"key": "a", "piece": "1/1", "piece_base64": "MQ=="}\n{"key": "a", "value": 3}\n{"key": "b", "value": 2}',
    ],
)
@pytest.mark.parametrize(("options", "code"), [((), 26), (("--allow-repeats",), 0)])
def test_a_repeated_key_is_counted_and_its_last_row_wins(dht, client, prefix, rows, options, code):
    run = dht("load", "-", "--prefix", prefix, "--json", *options, stdin=rows)
    assert (run.code, run.json["loaded"], run.json["repeated"]) == (code, 2, 1)
    assert ("1 row repeated a key" in run.err) == bool(code)
    assert values(client, prefix) == {"a": b"3", "b": b"2"}


def test_repeats_are_those_of_a_dict():
    rng = random.Random(1)
    rows = [(f"k{rng.randrange(3000)}", b"%d" % rng.randrange(10, 13)) for _ in range(10_000)]
    items = [
        LoadItem("", key, value) if rng.random() < 0.5 else LoadItem("", key, blocks=iter([value[:1], value[1:]]))
        for key, value in rows
    ]
    table = repeats.Repeats()
    model = {}
    count = 0
    for item, (key, value) in zip(table.check(items), rows, strict=True):
        assert (item.is_repeat, b"".join(item.blocks or [item.value])) == (key in model, value)
        count += model.get(key, value) != value
        model[key] = value
    assert table.count == count


@pytest.mark.heavy
def test_repeats_are_found_among_the_latest_million_keys():
    table = repeats.Repeats()
    rows = ((n % repeats.KEYS_CHECKED, n // repeats.KEYS_CHECKED) for n in range(repeats.KEYS_CHECKED + 50_000))
    for _ in table.check(LoadItem("", str(key), b"%d" % value) for key, value in rows):
        pass
    assert table.count == 50_000


def test_the_table_of_repeats_is_bounded(monkeypatch):
    monkeypatch.setattr(repeats, "_BUCKETS", 2)
    table = repeats.Repeats()
    list(table.check(LoadItem("", str(key)) for key in range(1000)))
    assert sum(map(len, table._buckets.values())) == 2 * repeats._BUCKET_BYTES_MAX


# --- text


def test_an_undecodable_row_stops_the_import_which_says_how_far_it_got(dht, client, prefix):
    rows = b"key,value\n" + b"".join(b"%05d,v\n" % number for number in range(5000)) + b"caf\xe9,v\nlast,v\n"
    run = dht("load", "-", "--prefix", prefix, stdin=rows)
    stored = values(client, prefix)
    assert list(stored) == [f"{number:05d}" for number in range(len(stored))]
    assert run.code == 26
    assert "line 5002 is not UTF-8" in run.err
    assert f"got as far as -:{len(stored) + 1}\n" in run.err


@pytest.mark.parametrize(
    ("data", "options", "bodies"),
    [
        (b"caf\xe9\r\n\0a\x85\rb", (), [b"caf\xe9", b"\0a\x85", b"b"]),
        (b"a\0b\0\n", (), [b"a\0b\0"]),
        (b"caf\xe9\n", ("--encoding", "cp1252"), ["café".encode()]),
        ("café\r\n".encode("utf-16"), (), ["café".encode()]),
        ("café\n".encode("utf-8-sig"), (), ["café".encode()]),
        (b"\xef\xbb\xbfa\ncaf\xe9\n", (), []),
    ],
)
def test_jobs_are_bytes_unless_their_encoding_is_known(dht, client, data, options, bodies):
    name = os.urandom(4).hex()
    assert dht("queue", name, "--add", "-", *options, stdin=data).code == (0 if bodies else 10)
    queue = client.queue(name)
    for body in bodies:
        job = queue.take(timeout=30)
        assert job.body == body
        job.done()
    assert queue.status().waiting == 0
    client.delete_prefix(f"queue:{name}:")


# --- expiry


@pytest.mark.parametrize("options", [(), ("--atomic",)])
def test_a_load_keeps_expiry_times_and_revives_nothing(dht, client, prefix, options):
    client.put(f"{prefix}long", b"v", ttl_seconds=3600)
    client.put(f"{prefix}short", b"v", ttl_seconds=7200)
    long, short = dht("dump", prefix).lines
    assert long["expires_at"] == client.get_entry(f"{prefix}long").expires_ms
    client.delete_prefix(prefix)

    for row, age_ms in ((long, 1800_000), (short, 7200_001)):
        row["expires_at"] -= age_ms
    run = dht("load", "-", "--json", *options, stdin=json.dumps([long, short]).encode())
    assert (run.code, run.json["loaded"], run.json["expired"]) == (0, 1, 1)
    assert client.get(f"{prefix}short") is None
    assert abs(client.get_entry(f"{prefix}long").expires_ms - long["expires_at"]) < 60_000


def test_only_some_expired_rows_are_listed(dht):
    rows = b"key,value,expires_at\n" + b"a,v,1000000000000\n" * (load.EXPIRED_SHOWN + 1)
    run = dht("load", "-", "--json", stdin=rows)
    assert (run.code, len(run.json["skipped"]), run.json["expired"]) == (0, load.EXPIRED_SHOWN, load.EXPIRED_SHOWN + 1)


@pytest.mark.posix
@pytest.mark.parametrize(("options", "code"), [((), 26), (("--drop-ttls",), 0)])
def test_a_directory_cannot_keep_ttls(dht, client, prefix, tmp_path, options, code):
    client.put(f"{prefix}a", b"v", ttl_seconds=3600)
    run = dht("dump", prefix, "--to", str(tmp_path), "--json", *options)
    assert (run.code, run.json["dropped_ttls"], (tmp_path / "a").read_bytes()) == (code, 1, b"v")
    assert ("--drop-ttls" in run.err) == bool(code)


# --- consistency


@pytest.fixture
def meanwhile(monkeypatch):
    """Runs a function once, after a dump has read its first page."""
    actions = []
    write = dump._DumpTotals.write

    def write_after_action(*arguments):
        while actions:
            actions.pop()()
        write(*arguments)

    monkeypatch.setattr(dump._DumpTotals, "write", write_after_action)
    return actions.append


def transfer(client, prefix):
    client.transact(lambda tx: (tx.put(f"{prefix}a", b"0"), tx.put(f"{prefix}z", b"2")))


def read_and_fail(client, prefix):
    assert client.get(f"{prefix}a", consistency="linearizable") == b"1"
    client.transact(lambda tx: tx.get_many([f"{prefix}z", f"{prefix}absent"]))
    assert not client.delete(f"{prefix}absent")


CHANGES = {
    "a put": lambda client, prefix: client.put(f"{prefix}a", b"2"),
    "a transaction": transfer,
    "a new key": lambda client, prefix: client.put(f"{prefix}new", b"2", ttl_seconds=3600),
    "a deletion": lambda client, prefix: client.delete(f"{prefix}a"),
    "a deletion of a key with a TTL": lambda client, prefix: client.delete(f"{prefix}expiring"),
    "a new TTL": lambda client, prefix: client.touch(f"{prefix}expiring", 7200),
}
NO_CHANGES = {
    "nothing": lambda client, prefix: None,
    "reads": read_and_fail,
    "another prefix": lambda client, prefix: client.put(f"x{prefix}", b"", ttl_seconds=1),
}


def fill(client, prefix):
    client.put_many({f"{prefix}a": b"1", f"{prefix}long": bytes(100_000), f"{prefix}z": b"1"})
    client.put(f"{prefix}expiring", b"1", ttl_seconds=3600)


@pytest.mark.parametrize("is_subscribed", [True, False])
@pytest.mark.parametrize("action", [*CHANGES, *NO_CHANGES])
def test_a_dump_says_whether_its_keys_changed(
    dht, client, prefix, tmp_path, meanwhile, monkeypatch, action, is_subscribed
):
    if not is_subscribed:
        monkeypatch.setattr(changes.ChangeCheck, "on_report", lambda *arguments: None)
    fill(client, prefix)
    meanwhile(lambda: (CHANGES | NO_CHANGES)[action](client, prefix))
    run = dht("dump", prefix, "--to", str(tmp_path / "d.jsonl"), "--json")
    assert (run.code, run.json["consistent"]) == ((26, False) if action in CHANGES else (0, True))
    assert ("--live" in run.err) == (action in CHANGES)
    assert "snapshot" not in run.err  # These nodes keep their data in memory.
    assert len((tmp_path / "d.jsonl").read_text().splitlines()) == 4


@pytest.mark.parametrize("options", [{}, {"if_absent": True}])
def test_a_key_that_comes_and_goes_is_a_change(dht, client, prefix, meanwhile, monkeypatch, options):
    checks = []
    monkeypatch.setattr(dump, "ChangeCheck", lambda *given: checks.append(changes.ChangeCheck(*given)) or checks[0])

    def come_and_go():
        blocking_until(lambda: checks[0].example or not client.put(f"{prefix}{time.time_ns()}", b"", **options))
        client.delete_prefix(f"{prefix}1")

    fill(client, prefix)
    meanwhile(come_and_go)
    assert dht("dump", prefix).code == 26


def test_a_live_dump_accepts_changes(dht, client, prefix, meanwhile):
    fill(client, prefix)
    meanwhile(lambda: transfer(client, prefix))
    assert dht("dump", prefix, "--live").code == 0


def test_a_dump_that_cannot_be_checked_is_still_written(dht, client, prefix, tmp_path, monkeypatch):
    async def fail(*arguments):
        raise Unavailable("no quorum")

    fill(client, prefix)
    monkeypatch.setattr(changes.ChangeCheck, "has_changed", fail)
    run = dht("dump", prefix, "--to", str(tmp_path / "d.jsonl"))
    assert (run.code, (tmp_path / "d.jsonl").exists(), "no quorum" in run.err) == (26, True, True)


@pytest.mark.heavy
def test_expiry_locks_and_queues_are_no_changes(run_cli, tmp_path, meanwhile):
    with SyncDHTClient.open(tmp_path / "store") as client:
        queue = client.queue("work")
        queue.add_many([b"1", b"2"])
        client.put("brief", b"v", ttl_seconds=2)
        client.put("brief register", b"v", ttl_seconds=2, if_absent=True)

        def work():
            with client.lock("a"):
                queue.take(timeout=30).done()
                queue.submit(b"3")
            blocking_until(lambda: not any(client.get_many(["brief", "brief register"]).values()))

        meanwhile(work)
        assert run_cli("dump", "--connect", str(tmp_path / "store")).code == 0
        meanwhile(lambda: client.put("queue:mine:1", b"an application's key"))
        run = run_cli("dump", "--connect", str(tmp_path / "store"))
        assert (run.code, "'queue:mine:1'" in run.err, "agi-dht snapshot" in run.err) == (26, True, True)


# --- backups


@pytest.mark.heavy
@pytest.mark.parametrize("at_the_same_path", [False, True])
def test_keep_spares_the_snapshots_of_a_copy(run_cli, tmp_path, at_the_same_path):
    store = tmp_path / "store"
    backup = tmp_path / "Ann's backups"

    def snapshot(directory):
        run = run_cli("snapshot", "--to", str(backup), "--keep", "1", "--json", "--connect", str(directory))
        assert run.code == 0, run.err
        blocking_until(lambda: not in_use(directory))
        return run

    assert run_cli("put", "k", "v", "--connect", str(store)).code == 0
    first = snapshot(store).json["name"]
    original = snapshot(store).json
    assert (original["deleted"], original["unattributed"]) == ([first], [])

    copy = shutil.copytree(store, tmp_path / "copy", ignore=shutil.ignore_patterns("*.sock"))
    if at_the_same_path:
        store.rename(tmp_path / "original")
        copy = copy.rename(store)
    older = snapshot(copy).json["name"]
    run = snapshot(copy)
    assert (run.json["deleted"], run.json["unattributed"]) == ([older], [original["name"]])

    restore = "restore", str(backup), "--into", str(tmp_path / "restored")
    assert "choose one with --snapshot" in run_cli(*restore).err
    assert run_cli(*shlex.split(run.err.splitlines()[-1])[1:]).text == f"deleted {original['name']}\n"
    assert run_cli(*restore).code == 0


def test_a_later_copy_with_the_same_path_and_inodes_has_another_location(tmp_path):
    identity = tmp_path / "IDENTITY"
    identity.write_text("id")
    os.utime(identity, (1e9, 1e9))
    first = location_of(str(tmp_path))
    identity.chmod(0o660)  # As Kubernetes does at each mount.
    assert location_of(str(tmp_path)) == first
    identity.write_text("id")
    assert location_of(str(tmp_path)) != first


@pytest.mark.heavy
def test_keep_lists_the_snapshots_without_a_location(tmp_path, monkeypatch):
    async def nowhere(*arguments):
        return {}

    with SyncDHTClient.open(tmp_path / "store") as client:
        with monkeypatch.context() as patch:
            patch.setattr(SnapshotRound, "locate", nowhere)
            earlier = client.snapshot(tmp_path / "backup")["name"]
        taken = client.snapshot(tmp_path / "backup", keep=1)
    assert (taken["deleted"], taken["unattributed"]) == ([], [earlier])
