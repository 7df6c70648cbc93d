"""Differential test: threads that were moved from LangGraph's SQLite or Postgres saver have the same state and history
as in that saver, and resume to the same result."""

import contextlib
import dataclasses
import datetime
import enum
import operator
import os
import shutil
import sqlite3
import subprocess
import sys
import tempfile
import uuid
from pathlib import Path
from typing import Annotated, TypedDict

import pytest

pytest.importorskip("langgraph.checkpoint.sqlite")
import psycopg
from langchain_core.messages import AIMessage
from langgraph.channels import DeltaChannel
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.checkpoint.postgres import PostgresSaver
from langgraph.checkpoint.serde.encrypted import EncryptedSerializer
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer
from langgraph.checkpoint.sqlite import SqliteSaver
from langgraph.func import entrypoint, task
from langgraph.graph import END, START, StateGraph, add_messages
from langgraph.types import Command, Send, interrupt
from pydantic import BaseModel

from agi.core.dht import Unavailable
from agi.core.dht.integrations.langgraph import DHTSaver, migrate
from agi.core.dht.integrations.langgraph.checkpoints import Steps
from agi.core.dht.runtime.entry_point import run


@pytest.fixture(params=["moving", "migrate"])
def command(request):
    return f"agi.core.dht.integrations.langgraph.{request.param}"


class State(TypedDict):
    said: Annotated[list, operator.add]


def graph(saver):
    builder = StateGraph(State)
    builder.add_node("greet", lambda state: {"said": ["hello"]})
    builder.add_node("ask", lambda state: {"said": [interrupt("your name?")]})
    builder.add_edge(START, "greet")
    builder.add_edge("greet", "ask")
    builder.add_edge("ask", END)
    return builder.compile(checkpointer=saver)


def test_an_interrupted_thread_resumes_after_migration(command, nodes, prefix, tmp_path):
    file = str(tmp_path / "checkpoints.sqlite")
    threads = [{"configurable": {"thread_id": name}} for name in ("1", "2")]
    with SqliteSaver.from_conn_string(file) as saver:
        for thread in threads:
            graph(saver).invoke({"said": ["hi"]}, thread)
        history = [state.values for state in graph(saver).get_state_history(threads[0])]
    words = ["-m", command, file, "--connect", nodes, "--prefix", prefix]
    said = subprocess.check_output([sys.executable, *words], text=True, timeout=60)
    assert said == f"copied {2 * len(history)} checkpoints\n"
    with DHTSaver.connect(nodes, prefix=prefix) as saver:
        assert [state.values for state in graph(saver).get_state_history(threads[0])] == history
        assert graph(saver).invoke(Command(resume="Ada"), threads[0])["said"] == ["hi", "hello", "Ada"]
        assert graph(saver).get_state(threads[1]).next == ("ask",)


def test_an_invalid_source_is_refused(command, nodes, tmp_path):
    words = ["-m", command, str(tmp_path / "no.sqlite"), "--connect", nodes]
    done = subprocess.run([sys.executable, *words], capture_output=True, text=True, timeout=60)
    assert done.returncode == 10
    assert "must be a SQLite file or a postgresql:// URL" in done.stderr


# --- graphs of many shapes. Each stops at an interrupt.


class Order(BaseModel):
    item: str


@dataclasses.dataclass
class Address:
    city: str


class Mood(enum.Enum):
    GOOD = "good"


def extended(old, writes):
    return [*(old or []), *(each for write in writes for each in write)]


class Wide(TypedDict, total=False):
    said: Annotated[list, operator.add]
    log: Annotated[list, DeltaChannel(extended, snapshot_frequency=3)]
    messages: Annotated[list, add_messages]
    thing: object
    text: str
    nothing: None
    raw: bytes


def says(name):
    return lambda state: {"said": [name], "log": [name], "text": f"{name} after {len(state['log'])}"}


def logs(name):
    return lambda state: {"log": [name]}


def asks(state):
    return {"log": [interrupt(Order(item="which?"))], "said": [repr(state.get("thing"))]}


def chain(*nodes):
    return StateGraph(Wide).add_sequence([(f"n{at}", node) for at, node in enumerate(nodes)]).add_edge(START, "n0")


def objects(saver):
    thing = [Order(item="tea"), Address("Rome"), Mood.GOOD, {1: uuid.UUID(int=7)}, datetime.date(2020, 2, 29), {"a"}]
    values = {"thing": thing, "messages": [AIMessage("hi", id="1")], "nothing": None, "raw": b"\0\xff" * 50_000}
    return chain(lambda state: values, asks).compile(saver)


def parallel(saver):
    """The interrupted step has finished tasks, whose writes are replayed in the order of their paths."""
    builder = chain(says("first")).add_node("last", says("last"))
    for name in "abcdefg":
        builder.add_node(name, asks if name in "cf" else logs(name)).add_edge("n0", name)
    return builder.add_edge(list("abcdefg"), "last").compile(saver)


def fan_out(saver):
    builder = chain(says("first")).add_node("work", lambda n: {"log": [interrupt(n) if n == 5 else n]})
    return builder.add_conditional_edges("n0", lambda state: [Send("work", n) for n in range(12)]).compile(saver)


def subgraphs(saver):
    inner = chain(says("inner"), asks).compile()
    return chain(says("outer"), chain(says("middle"), inner).compile(), says("last")).compile(saver)


def long_deltas(saver):
    return chain(*map(says, "abcd"), lambda state: {}, *map(logs, "efg"), asks, says("last")).compile(saver)


def two_questions(saver):
    return chain(lambda state: {"log": [interrupt("one"), interrupt("two")]}).compile(saver)


def breakpoints(saver):
    return chain(says("a"), says("b"), says("c")).compile(saver, interrupt_before=["n1"], interrupt_after=["n1"])


def functional(saver):
    @task
    def order(item):
        return Order(item=item)

    @entrypoint(checkpointer=saver)
    def flow(given, *, previous=None):
        orders = [each.result() for each in [order("tea"), order("milk")]]
        return [previous, orders, interrupt("more?")]

    return flow


SHAPES = [objects, parallel, fan_out, subgraphs, long_deltas, two_questions, breakpoints, functional]
RUNS = [(shape, durability) for shape in SHAPES for durability in ("sync", "exit")]


def config_of(shape, durability):
    return {"configurable": {"thread_id": f"{shape.__name__}: {durability}/é"}, "metadata": {"user": "ü", "n": 1.5}}


def finish(app, config, durability="sync"):
    """Answers interrupts until the graph ends, and returns its result."""
    result = None
    while (state := app.get_state(config)).next or state.interrupts:
        answers = {each.id: "yes" for each in state.interrupts}
        result = app.invoke(Command(resume=answers) if answers else None, config, durability=durability)
    return result


def fill(saver):
    """Leaves threads with a finished run, an abandoned branch and an interrupted run."""
    for shape, durability in RUNS:
        app = shape(saver)
        config = config_of(shape, durability)
        app.invoke({"log": [1]}, config, durability=durability)
        finish(app, config, durability)
        ended = app.get_state(config).config
        app.invoke({"log": ["abandoned"]}, config, durability=durability)
        app.invoke({"log": [2]}, {**config, **ended}, durability=durability)


def comparable(found):
    return found._replace(config=found.config["configurable"], pending_writes=list(found.pending_writes))


def assert_same(old, new, *, resume=True):
    for shape, durability in RUNS:
        config = config_of(shape, durability)
        thread = {"configurable": config["configurable"]}
        one, other = ({each.checkpoint["id"]: comparable(each) for each in saver.list(thread)} for saver in (old, new))
        assert one, config
        assert one == other, config
        before = shape(old)
        after = shape(new)
        assert list(before.get_state_history(thread)) == list(after.get_state_history(thread)), config
        assert before.get_state(thread, subgraphs=True) == after.get_state(thread, subgraphs=True), config
        if resume:
            result = finish(before, config)
            assert result, config
            assert result == finish(after, config), config
            assert before.get_state(thread).values == after.get_state(thread).values, config


# --- sources


@pytest.fixture(scope="module")
def postgres():
    """The URL of a Postgres server that listens on a Unix socket."""
    found = shutil.which("initdb") or max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)
    if found is None:
        pytest.skip("Postgres is not installed (make system-packages installs it)")
    programs = Path(found).resolve().parent
    user = "nobody" if os.geteuid() == 0 else None  # It refuses to run as root.
    with tempfile.TemporaryDirectory() as folder:
        if user:
            shutil.chown(folder, user)

        def call(program, *words):
            words = [programs / program, "-D", f"{folder}/data", *words]
            subprocess.run(words, user=user, cwd=folder, check=True, stdout=subprocess.DEVNULL, timeout=100)

        call("initdb", "--no-sync", "-U", "owner", "-A", "trust", "-E", "UTF8")
        call("pg_ctl", "start", "-l", f"{folder}/log", "-o", f"-F -h '' -k {folder}")
        try:
            yield f"postgresql:///postgres?host={folder}&user=owner"
        finally:
            call("pg_ctl", "stop", "-m", "immediate")


@pytest.fixture
def database(postgres):
    name = f"d{uuid.uuid4().hex}"
    with psycopg.connect(postgres, autocommit=True) as connection:
        connection.execute(f"CREATE DATABASE {name}")
    return postgres.replace("///postgres", f"///{name}")


@pytest.fixture
def file(tmp_path):
    return str(tmp_path / "check?points #1%.sqlite")


@pytest.fixture
def new(client, prefix):
    return DHTSaver(client, prefix=prefix)


@pytest.fixture
def move(nodes, prefix, capsys):
    """Runs the command in this process, and returns its exit code and stderr."""

    def move(source, *more):
        code = run(migrate.main, [source, "--connect", nodes, "--prefix", prefix, *more], name="moving")
        return code, capsys.readouterr().err

    return move


def move_without_classes(source, nodes, prefix):
    words = ["-m", "agi.core.dht.integrations.langgraph.moving", source, "--connect", nodes, "--prefix", prefix]
    subprocess.run([sys.executable, *words], check=True, timeout=100)


def thread(name):
    return {"configurable": {"thread_id": name}}


def test_threads_from_sqlite_are_the_same(file, nodes, prefix, new, move):
    with SqliteSaver.from_conn_string(file) as old:
        fill(old)
        move_without_classes(file, nodes, prefix)  # Part of the data is still in the write-ahead log.
        assert move(file) == (0, "")
        assert_same(old, new)


def test_threads_from_postgres_are_the_same(database, nodes, prefix, new):
    with PostgresSaver.from_conn_string(database) as old:
        old.setup()
        fill(old)
        old.conn.execute(
            "CREATE ROLE reader LOGIN; GRANT SELECT ON ALL TABLES IN SCHEMA public TO reader", prepare=False
        )
        move_without_classes(database.replace("user=owner", "user=reader"), nodes, prefix)
        assert_same(old, new)


def test_threads_from_any_saver_are_the_same(new):
    old = InMemorySaver()
    fill(old)
    assert migrate.copy_threads(old, new) == len(list(old.list(None)))
    assert_same(old, new, resume=False)


def test_sends_of_an_old_postgres_checkpoint_are_kept(database, new, move):
    with PostgresSaver.from_conn_string(database) as old:
        old.setup()
        fan_out(old).invoke({}, thread("1"))
        old.conn.execute("""UPDATE checkpoints SET checkpoint = checkpoint || '{"v": 3}'""")
        old.conn.execute("DELETE FROM checkpoint_blobs WHERE channel = '__pregel_tasks'")
        assert move(database.replace("postgresql:", "postgresql+psycopg:")) == (0, "")
        assert len(new.get_tuple(thread("1")).checkpoint["channel_values"]["__pregel_tasks"]) == 12
        assert list(map(comparable, old.list(thread("1")))) == list(map(comparable, new.list(thread("1"))))


def test_values_that_share_a_version_stay_distinct(file, new, move):
    def changes_in_place(state):
        state["thing"].append("changed")
        return {}

    with SqliteSaver.from_conn_string(file) as old:
        builder = chain(changes_in_place, asks)
        builder.compile(old).invoke({"thing": ["as given"]}, thread("1"), durability="sync")
        assert move(file) == (0, "")
        before = builder.compile(old)
        after = builder.compile(new)
        assert list(before.get_state_history(thread("1"))) == list(after.get_state_history(thread("1")))
        assert finish(before, thread("1")) == finish(after, thread("1")) == after.get_state(thread("1")).values


def test_an_encrypted_file_stays_encrypted(file, client, prefix, move, monkeypatch):
    monkeypatch.delenv("LANGGRAPH_AES_KEY", raising=False)
    serde = EncryptedSerializer.from_pycryptodome_aes(key=b"k" * 16)
    with contextlib.closing(sqlite3.connect(file, check_same_thread=False)) as connection:
        before = objects(SqliteSaver(connection, serde=serde))
        before.invoke({"text": "a secret"}, thread("1"))
        code, said = move(file)
        assert code == 26
        assert "LANGGRAPH_AES_KEY" in said
        monkeypatch.setenv("LANGGRAPH_AES_KEY", "x" * 16)
        assert move(file)[0] == 26
        monkeypatch.setenv("LANGGRAPH_AES_KEY", "k" * 16)
        assert move(file) == (0, "")
        assert not any(b"a secret" in value for value in client.get_many(client.iterate_keys(prefix)).values())
        assert finish(before, thread("1")) == finish(objects(DHTSaver(client, prefix=prefix, serde=serde)), thread("1"))


def test_threads_that_cannot_be_copied_are_named_and_left_out(file, new, move):
    with SqliteSaver.from_conn_string(file) as old:
        for name in ("damaged", "good", "pickled", "taken"):
            graph(old).invoke({"said": ["old"]}, thread(name))
        oldest = "(SELECT min(checkpoint_id) FROM checkpoints WHERE thread_id = 'damaged')"
        old.conn.execute(
            f"UPDATE checkpoints SET checkpoint = substr(checkpoint, 1, 50) WHERE checkpoint_id = {oldest}"
        )
        old.conn.commit()
        old.serde = JsonPlusSerializer(pickle_fallback=True)
        graph(old).update_state(thread("pickled"), {"said": [1j]})
        graph(new).invoke({"said": ["new"]}, thread("taken"))
        code, said = move(file)
        assert code == 26
        assert [line.split("'")[1] for line in said.splitlines()[:-1]] == ["damaged", "pickled", "taken"]
        assert {found.config["configurable"]["thread_id"] for found in new.list(None)} == {"good", "taken"}
        assert graph(new).get_state(thread("taken")).values["said"] == ["new", "hello"]
        assert move(file, "--thread", "good") == (0, "")
        assert move(file, "--thread", "typo") == (10, "error: the source has no thread 'typo'\n")
        new.serde = old.serde
        migrate.copy_threads(old, new, "pickled")
        assert graph(new).get_state(thread("pickled")).values["said"] == ["old", "hello", 1j]


def test_a_partly_copied_thread_cannot_be_resumed(file, new, move, monkeypatch):
    real = Steps.put_copies

    async def fails_at_the_oldest(self, copies):
        if any(step.parent is None for _, step, _, _ in copies):
            raise Unavailable("the nodes are gone")
        await real(self, copies)

    with SqliteSaver.from_conn_string(file) as old:
        long_deltas(old).invoke({}, thread("1"))
        with monkeypatch.context() as patch:
            patch.setattr(migrate, "BATCH_CHECKPOINTS", 2)
            patch.setattr(Steps, "put_copies", fails_at_the_oldest)
            assert move(file)[0] == Unavailable.exit_code
        assert new.get_tuple(thread("1")) is None
        assert move(file) == (0, "")
        assert finish(long_deltas(old), thread("1")) == finish(long_deltas(new), thread("1"))


@pytest.mark.parametrize("kind", ["checkpoints", "old checkpoints", "other tables", "text", "empty"])
def test_the_source_directory_is_not_modified(kind, file, tmp_path, move):
    Path(file).write_text("no database" * 100 if kind == "text" else "")
    if kind not in ("text", "empty"):
        with SqliteSaver.from_conn_string(file) as old:
            if kind == "other tables":
                old.conn.execute("CREATE TABLE checkpoints (name)")
            else:
                graph(old).invoke({"said": []}, thread("1"))
            if kind == "old checkpoints":
                old.conn.execute("ALTER TABLE writes DROP COLUMN task_path")
    before = {path: path.read_bytes() for path in tmp_path.iterdir()}
    assert move(file)[0] == (0 if "checkpoints" in kind else 10)
    assert {path: path.read_bytes() for path in tmp_path.iterdir()} == before


def test_a_database_without_checkpoints_is_refused(database, move):
    code, said = move(database)
    assert code == 10
    assert "has no LangGraph checkpoint tables" in said


@pytest.mark.parametrize(
    "source",
    [
        "postgresql://ann:hunter2@/agents?host={folder}",
        "postgresql://ann:hunter2%zz@/agents?host={folder}",
        "postgresql://ann:x@hunter2@/agents?host={folder}",
        "postgresql://ann:hunter2/x@/agents?host={folder}",
        "postgresql:///agents?host={folder}&password=x&hunter2=y",
        "postgresql+asyncpg://ann:hunter2@/agents?host={folder}",
        "mysql://ann:hunter2@/agents",
        "host={folder} password=hunter2",
    ],
)
def test_errors_never_show_the_password(source, tmp_path, move):
    code, said = move(source.format(folder=tmp_path))
    assert code in (10, 23)
    assert "hunter2" not in said
