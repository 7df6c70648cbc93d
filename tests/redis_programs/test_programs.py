"""Third-party Redis clients and libraries, each configured as docs/redis.md describes."""

from __future__ import annotations

import threading
from collections.abc import Iterator

import pytest
import redis
from aiocache import Cache
from aiocache.lock import RedLock
from celery import Celery
from celery.contrib.testing.worker import start_worker
from flask import Flask, session
from flask_caching import Cache as FlaskCache
from flask_session import Session
from huey import RedisHuey
from key_value.aio.stores.redis import RedisStore
from langchain_community.cache import RedisCache
from langchain_community.chat_message_histories import RedisChatMessageHistory
from langchain_core.outputs import Generation
from proxystore.connectors.redis import RedisConnector
from proxystore.store import Store

from agi.core.dht.local import ClusterOfThreads, LocalCluster
from conftest import PATIENT, SETTINGS, port_of


@pytest.fixture
def url(port: int, client: redis.Redis) -> str:
    return f"redis://127.0.0.1:{port}/5"


def test_flask_caching_and_sessions(url: str, client: redis.Redis) -> None:
    app = Flask("app")
    app.config.update(SESSION_TYPE="redis", SESSION_REDIS=client)
    Session(app)
    cache = FlaskCache(app, config={"CACHE_TYPE": "RedisCache", "CACHE_REDIS_URL": url})
    calls = []

    @app.route("/")
    def visits() -> str:
        session["visits"] = session.get("visits", 0) + 1
        return str(session["visits"])

    @cache.memoize(timeout=30)
    def doubled(number: int) -> int:
        calls.append(number)
        return 2 * number

    browser = app.test_client()
    assert [browser.get("/").text for _ in range(3)] == ["1", "2", "3"]
    with app.app_context():
        assert [doubled(2), doubled(2), doubled(3)] == [4, 4, 6]
        assert calls == [2, 3]
        cache.delete_memoized(doubled, 2)
        assert doubled(2) == 4
        assert calls == [2, 3, 2]
        cache.set_many({"a": 1, "b": 2})
        assert cache.get_many("a", "b") == [1, 2]
        cache.clear()
        assert cache.get("a") is None


async def test_aiocache_with_its_lock(port: int, client: redis.Redis) -> None:
    async with Cache(Cache.REDIS, endpoint="127.0.0.1", port=port, db=5, namespace="a") as cache:
        await cache.multi_set([("a", 1), ("b", "two")], ttl=30)
        assert await cache.multi_get(["a", "b", "c"]) == [1, "two", None]
        async with RedLock(cache, "a", lease=10):
            assert client.keys("*lock*")
        assert not client.keys("*lock*")
        assert await cache.increment("n", 2) == 2
        assert await cache.delete("a")
        assert await cache.clear(namespace="a")


def test_langchain_cache_and_history(url: str, client: redis.Redis) -> None:
    cache = RedisCache(client, ttl=50)
    cache.update("prompt", "model", [Generation(text="answer")])
    found = cache.lookup("prompt", "model")
    assert found is not None
    assert found[0].text == "answer"
    history = RedisChatMessageHistory("session", url=url, ttl=50)
    history.add_user_message("hello")
    history.add_ai_message("good day")
    assert [message.content for message in history.messages] == ["hello", "good day"]


def test_locks_of_redis_py(client: redis.Redis) -> None:
    inside = 0
    most = 0

    def work() -> None:
        nonlocal inside, most
        for _ in range(5):
            with client.lock("lock", timeout=30):
                inside += 1
                most = max(most, inside)
                inside -= 1

    threads = [threading.Thread(target=work) for _ in range(3)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert most == 1
    assert not client.exists("lock")


def test_proxystore(port: int) -> None:
    with Store("store", RedisConnector("127.0.0.1", port), register=True) as store:
        assert sum(store.proxy([1, 2, 3])) == 6


async def test_py_key_value(url: str) -> None:
    async with RedisStore(url=url) as store:
        await store.put("k", {"n": 1}, collection="c", ttl=50)
        assert await store.get("k", collection="c") == {"n": 1}


def test_huey(url: str) -> None:
    huey = RedisHuey("jobs", url=url)

    @huey.task()
    def add(a: int, b: int) -> int:
        return a + b

    result = add(1, 2)
    job = huey.dequeue()
    assert job is not None
    assert huey.execute(job) == 3
    assert result(blocking=True, timeout=20) == 3


@pytest.fixture
def several() -> Iterator[ClusterOfThreads]:
    with LocalCluster(4, storage="memory", settings=SETTINGS) as cluster:
        yield cluster


def test_celery_gets_its_results_while_a_node_is_killed(several: ClusterOfThreads) -> None:
    """The worker writes its results at one node, and the caller is notified at another."""
    ports = [port_of(several, i) for i in range(2)]

    def app(port: int) -> Celery:
        made = Celery("app", broker="memory://", backend=f"redis://127.0.0.1:{port}/1")
        made.conf.update(broker_transport_options={"polling_interval": 0.01}, task_default_queue="jobs")
        return made

    worker, caller = map(app, ports)

    @worker.task(name="add")
    def add(a: int, b: int) -> int:
        return a + b

    with start_worker(worker, perform_ping_check=False, pool="solo"):
        for turn in range(60):
            if turn == 20:
                several.kill(3)
            assert caller.send_task("add", (turn, 1)).get(timeout=30) == turn + 1
    assert redis.Redis(port=ports[0], db=1, retry=PATIENT).dbsize() == 60
