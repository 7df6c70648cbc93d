"""Keyword and hybrid search, compared with plain BM25 over a dict."""

from __future__ import annotations

import asyncio
import math
import pickle
import random
import unicodedata
from collections import Counter

import pytest
from cluster import Cluster
from queue_crashes import cut_off, in_virtual_time

from agi.core.dht import BatchError, InvalidRequest, NewItem
from agi.core.dht.node.http.console_search import excerpt_of
from agi.core.dht.protocol.formats.vectors import MARK
from agi.core.dht.search import analysis, key_order, postings
from agi.core.dht.search.analysis import analyzer_of
from agi.core.dht.search.bm25 import KeywordQuery, estimated_weights

WORDS = [f"w{number}" for number in range(30)]


def cosine(one, other) -> float:
    return sum(a * b for a, b in zip(one, other, strict=True)) / math.hypot(*one) / math.hypot(*other)


def expected(items: dict[str, NewItem], text: str, vector, share: float) -> dict[str, float]:
    counts = {key: Counter((item.text or "").split()) for key, item in items.items()}
    texts = [each for each in counts.values() if each]
    mean = sum(each.total() for each in texts) / len(texts) if texts else 1
    having = {word: sum(word in each for each in texts) for word in set(text.split())}
    idf = {word: math.log(1 + (len(texts) - n + 0.5) / (n + 0.5)) for word, n in having.items() if n}
    bm25 = {
        key: sum(idf[word] * 2.2 * own[word] / (own[word] + 1.2 * (0.25 + 0.75 * own.total() / mean)) for word in idf)
        for key, own in counts.items()
    }
    if vector is None:
        return {key: score for key, score in bm25.items() if score}
    ceiling = 2.2 * sum(idf.values()) or 1
    return {
        key: share * bm25[key] / ceiling + (1 - share) * max(cosine(each, vector) for each in item.vector)
        for key, item in items.items()
    }


async def compare(notes, model: dict[str, NewItem], rng: random.Random) -> None:
    under = rng.choice(("", "", "a:"))
    year = rng.choice((None, None, 1))
    share = rng.choice((0, 0.3, 1))
    text = " ".join(rng.choices([*WORDS, "unknown"], k=rng.choice((0, 1, 3, 40))))
    vector = [rng.gauss(0, 1) for _ in range(3)] if notes.definition.dims and rng.random() < 0.5 else None
    visible = {
        key: item for key, item in model.items() if key.startswith(under) and year in (None, item.fields["year"])
    }
    options = {"text": text, "under": under, "where": year and {"year": year}, "keyword_weight": vector and share}
    hits = []
    size = rng.choice((3, 20, 1000))
    while page := await notes.search(vector, size, after=hits[-1] if hits else None, **options):
        hits += page
    assert {hit.key: hit.score for hit in hits} == pytest.approx(expected(visible, text, vector, share), abs=1e-5)
    assert [(-hit.score, hit.key) for hit in hits] == sorted({(-hit.score, hit.key) for hit in hits})


@pytest.mark.parametrize(("nodes", "dims"), [(1, None), (1, 3), (2, None), (3, 3), (4, 3), (5, None)])
def test_a_cluster_of_any_size_ranks_like_plain_bm25(nodes: int, dims: int | None, monkeypatch) -> None:
    monkeypatch.setattr(postings, "BLOCK_ROWS", 16)
    monkeypatch.setattr(postings, "FRESH_MAX", 3)
    monkeypatch.setattr(key_order, "SORT_KEYS", 4)

    @in_virtual_time(nodes)
    async def run(cluster: Cluster) -> None:
        client = await cluster.client()
        rng = random.Random(nodes)
        model = {}
        notes = await client.collection("notes:", dims=dims, language="simple")

        def new_item() -> NewItem:
            vectors = dims and [[rng.gauss(0, 1) for _ in range(dims)] for _ in range(rng.choice((1, 1, 3)))]
            text = " ".join(rng.choices(WORDS, range(30, 0, -1), k=rng.randrange(12))) if rng.random() < 0.9 else None
            return NewItem(vectors, b"", {"year": rng.randrange(2)}, text)

        for step in range(12):
            keys = [f"{rng.choice('ab')}:{rng.randrange(30)}" for _ in range(20)]
            new = {key: new_item() for key in keys[:14]}
            await notes.put_many(new)
            await notes.put_many({keys[14]: new_item()}, ttl_seconds=0.5)
            await notes.delete_many(keys[15:19])
            model = {key: item for key, item in (model | new).items() if key not in keys[14:19]}
            if keys[19] in model:
                await notes.update_fields(keys[19], {"touched": step})
            if step == 8 and nodes > 2:
                await asyncio.sleep(1)
                cut_off(cluster, "n1")
            await asyncio.sleep(1)
            for _ in range(3):
                await compare(notes, model, rng)

    run()


@in_virtual_time(3)
async def test_a_replica_that_lacks_an_item_hides_nothing_and_writes_do_not_shift_pages(cluster: Cluster) -> None:
    notes = await (await cluster.client()).collection("notes:", language="english")
    await notes.put_many({f"{number:02}": NewItem(text="tea " + "x " * number) for number in range(10)})
    cluster.rule(lambda source, target, message: () if target == "n0" and "Put" in type(message).__name__ else None)
    await notes.put("rare", text="ERR_4031")
    for _ in range(6):  # Each node coordinates.
        assert [hit.key for hit in await notes.search(text="err_4031")] == ["rare"]
    first = await notes.search(text="tea", k=5)
    await notes.put_many({f"other{number}": NewItem(text="coffee") for number in range(50)})
    rest = await notes.search(text="tea", after=pickle.loads(pickle.dumps(first[-1])))
    assert [hit.key for hit in first + rest] == [f"{number:02}" for number in range(10)]
    with pytest.raises(InvalidRequest, match="same search's previous page"):
        await notes.search(text="tea coffee", after=first[-1])


TEXTS = {
    "error": "Login fails with ERR_4031 in auth/session.py",
    "parts": "The err count was 4031",
    "chinese": "我们在北京吃烤鸭",
    "japanese": "東京でラーメンを食べた",
    "french": unicodedata.normalize("NFD", "Un café à l'Hôtel de la Straße"),
    "c": "C",
    "cpp": "We write C++ at AT&T",
    "emoji": "shipped 🚀",
}


@in_virtual_time()
async def test_any_text_is_a_valid_query(cluster: Cluster) -> None:
    notes = await (await cluster.client()).collection("notes:", language="english")
    await notes.put_many({key: NewItem(text=text) for key, text in TEXTS.items()})
    for query, keys in {
        "err_4031": ["error", "parts"],
        "failed LOGINS": ["error"],
        '"session.py" AND NOT (x* -': ["error"],
        "北京": ["chinese"],
        "ﾗｰﾒﾝ": ["japanese"],
        "CAFÉ": ["french"],
        "hotel STRASSE": ["french"],
        "🚀": ["emoji"],
        "c++": ["cpp", "c"],
        "AT&T": ["cpp"],
        "the of and": [],
        "": [],
        "\ud800\0": [],
        " ".join(f"w{number}" for number in range(2000)) + " shipping": ["emoji"],
    }.items():
        assert [hit.key for hit in await notes.search(text=query)][: len(keys) or 9] == keys, query


@pytest.mark.parametrize(
    ("language", "forms", "terms"),
    [
        ("english", "running runs", "0100c07862b5c3af"),
        ("german", "Häuser Haus", "010010d2eac39acf"),
        ("russian", "книги книга", "01002032ca6eb0e4"),
        ("spanish", "canciones canción", "0100204e070bceea"),
        ("simple", "Word word", "010060f69c36cee3"),
    ],
)
def test_stored_terms_never_change(language: str, forms: str, terms: str) -> None:
    assert [analyzer_of(language).terms(form).hex() for form in forms.split()] == [terms, terms]


@pytest.mark.parametrize(
    ("language", "text", "query"),
    [
        ("english", "auth/session.py:42", "session.py"),
        ("english", "errors.ERR_4031", "err_4031"),
        ("english", "ConnectionResetError in HTTPServer", "reset servers connectionreseterror"),
        ("english", "S3Client, base64Encode and Float32Array", "s3 client base64 encode float float32 array"),
        ("english", "OAuth2Token, parseURLs, userIDs", "token url id"),
        ("english", "UnicodeDecodeError in getHTTPServerName", "DecodeError unicodedecode HTTPServerName"),
        ("english", "ResNet50 on an iPhone15Pro", "resnet iphone iphone15"),
        ("english", "C++17 and C# at AT&T", "c++ C# at&t"),
        ("english", "Søren from Łódź, Đà Nẵng, œuvres", "soren lodz da oeuvre"),
        ("french", "les sœurs", "soeur"),
        ("danish", "København", "kobenhavn"),
        ("hindi", "ज़रूरी फ़िल्म पाँच हिन्दी डॉक्टर", "जरूरी फिल्म पांच हिंदी डाक्टर"),
        ("english", "two GPUs and a CPU", "gpu cpus"),
        ("english", "Acme\u2122 by Smith\u00b9, \u21164031", "acme smith 4031"),
        ("english", "\u2b50 \u23f0 \U0001f1eb\U0001f1f7", "\u2b50 \u23f0 \U0001f1eb\U0001f1f7"),
        ("turkish", "KIRMIZI EVLER\u0130M\u0130Z", "k\u0131rm\u0131z\u0131 evlerimiz"),
        ("french", "s\u00e9curit\u00e9 des donn\u00e9es", "securite donnees"),
    ],
)
def test_a_text_has_every_term_of_the_query(language: str, text: str, query: str) -> None:
    def hashes(text: str, **options: bool) -> set[int]:
        return {
            term >> analysis.HASH_SHIFT + 1
            for term in memoryview(analyzer_of(language).terms(text, **options)).cast("Q")
        }

    assert all(set() < hashes(word, is_query=True) <= hashes(text) for word in query.split())
    assert hashes("getUserName", is_query=True) == hashes("getusername", is_query=True)


@in_virtual_time()
async def test_bad_input_gets_a_clear_error_and_writes_nothing(cluster: Cluster) -> None:
    pytest.importorskip("Stemmer")
    client = await cluster.client()
    plain = await client.collection("plain:", dims=1)
    texts = await client.collection("texts:", language="simple")
    dots = await client.collection("dots:", dims=1, metric="dot", language="simple")
    too_long = NewItem(text="x" * (analysis.TEXT_CHARACTERS_MAX + 1))
    for call, message in (
        (plain.put("k", [1], text="a"), "has no language"),
        (plain.search(text="a"), "has no language"),
        (plain.index_texts(), "has no language"),
        (texts.put("k", [1], text="a"), "has no `dims`"),
        (texts.put("k", text=b"a"), "must be a str"),
        (texts.put_many({"j": NewItem(text="a"), "k": too_long}), "at most 1,000,000 characters"),
        (texts.search(), "got neither"),
        (texts.search("a"), "pass it as `text=`"),
        (texts.search(text="a", keyword_weight=1), "both a vector and a text"),
        (dots.put("k", text="a"), "needs a vector"),
        (dots.search([1], text="a"), "cosine"),
        (dots.search([1], text="a", keyword_weight=2), "from 0 to 1"),
        (client.collection("texts:", language="german"), "has the language simple"),
        (client.collection("texts:", dims=3), "cannot gain any"),
        (client.collection("new:", language="klingon"), "one of simple, arabic"),
    ):
        with pytest.raises(InvalidRequest, match=message):
            await call
    assert [key async for key in client.iterate_keys()] == ["vectors:dots:", "vectors:plain:", "vectors:texts:"]
    assert await client.get("vectors:plain:") == b'{"dims":1,"exclusive":true}'
    assert plain.packed([1]) == MARK + bytes.fromhex("0000 0100 01000000 01000000 80 0000803f")


@in_virtual_time()
async def test_a_collection_gains_a_language_and_indexes_its_items(cluster: Cluster) -> None:
    client = await cluster.client()
    seen = []
    old = await client.collection("notes:", dims=1, metric="dot")
    await old.put_many({f"{n:03}": NewItem([1], b"tea %d" % n, {"title": "green"}) for n in range(99)}, ttl_seconds=500)
    await old.put("large", [1], b"oolong" + b" " * 900_000)
    handles = [await client.collection("notes:") for _ in range(4)]
    notes = await client.collection("notes:", language="english")
    await handles[0].put("early", [1], text="mate")  # Each call with a text learns the language at once.
    await handles[1].put_many({"early": NewItem([1], text="mate")})
    assert len(await handles[2].search(text="mate")) == await handles[3].index_texts(lambda item: None) + 1 == 1
    await notes.delete("early")
    assert await notes.search(text="tea") == []
    assert notes.definition.dims == 1
    assert await notes.index_texts(progress=seen.append) == seen[-1] == 100
    assert await notes.index_texts() == 0
    (hit,) = await notes.search(text="7")
    assert hit.entry.expires_ms
    assert (hit.value, hit.fields) == (b"tea 7", {"title": "green"})
    await old.put("binary", [1], b"\xff")
    await old.put("later", [1], b"oolong")
    await old.put("own text", [1], b"coffee", text="ERR_4031")
    with pytest.raises(BatchError, match="'binary' must be UTF-8"):
        await notes.index_texts()
    assert [hit.key for hit in await notes.search(text="err_4031 coffee")] == ["own text"]
    assert await notes.search(text="coffee") == []
    assert await notes.index_texts(lambda item: item.fields.get("title"), replace=True) == 99
    assert len(await notes.search(text="green oolong", k=200)) == 101
    assert len(await old.search([1], 200)) == 103
    await client.delete("vectors:notes:")
    with pytest.raises(InvalidRequest, match="open them with their `dims`"):
        await client.collection("notes:", language="english")


@in_virtual_time()
async def test_an_item_in_chunks_is_found_whole(cluster: Cluster) -> None:
    notes = await (await cluster.client()).collection("notes:", language="simple")
    value = bytes(9 << 20)
    await notes.put("large", value=value, text="needle")
    assert [hit.value for hit in await notes.search(text="needle")] == [value]
    assert await notes.count() == 1


@pytest.mark.parametrize(
    ("language", "text", "words"),
    [
        ("english", "C++ R&D", "c r d"),
        ("english", "Søren's œuvres", "søren œuvr"),
        ("simple", "Łódź पाँच", "łodz पाँच"),
        ("simple", "getUserName", "getusername"),
    ],
)
def test_items_and_queries_keep_the_terms_of_version_0_11(language: str, text: str, words: str) -> None:
    for is_query in (False, True):
        terms = memoryview(analyzer_of(language).terms(text, is_query=is_query)).cast("Q")
        assert {analysis._hash(word) | 1 for word in words.split()} <= {term & ~0xFFF00 for term in terms}


@pytest.mark.parametrize("query", [{"text": "failed"}, {"vector": [1, 0], "text": "rare", "keyword_weight": 1}])
def test_no_page_reads_the_keys_of_all_items_that_tie(query: dict, monkeypatch) -> None:
    sizes = []

    def counted(values, **options):
        found = sorted(values, **options)
        sizes.append(len(found))
        return found

    monkeypatch.setattr(key_order, "SORT_KEYS", 100)
    monkeypatch.setattr(key_order, "sorted", counted, raising=False)

    @in_virtual_time()
    async def run(cluster: Cluster) -> None:
        logs = await (await cluster.client()).collection("logs:", dims=2, language="simple")
        await logs.put_many({f"{n * 7 % 1000:03}": NewItem([1, n], text="failed") for n in range(1000)})
        hits = await logs.search(**query)
        for after in (None, hits[-1]):
            sizes.clear()
            page = await logs.search(**query, after=after)
            assert 0 < sum(sizes) < 50
        assert [int(hit.key) for hit in hits + page] == [*range(20)]

    run()


def test_indexing_warns_if_it_leaves_nothing_to_find(caplog) -> None:
    @in_virtual_time()
    async def run(cluster: Cluster) -> None:
        notes = await (await cluster.client()).collection("notes:", language="simple")
        await notes.index_texts()
        await notes.put("a")
        await notes.index_texts()
        await notes.put("b", value=b"tea")
        assert [await notes.index_texts() for _ in range(2)] == [1, 0]

    run()
    first, second = (message for message in caplog.messages if "find nothing" in message)
    assert "has no items" in first
    assert "no item has a text" in second


@pytest.mark.parametrize(
    ("value", "excerpt"),
    [
        (b"[error] green\ntea", "[error] green tea"),
        (b'["Tea\\nfor two", {"hash": "5f"}]', "Tea for two"),
        (b'[["notes"], "1", {"city": "\\u5317\\u4eac", "tags": ["a", "\\ud800"]}, null]', "city: 北京, tags: a, ?"),
        (b"\x80\x04", "(binary)"),
        pytest.param("北".encode() * 100_000, "北" * 200 + "…", id="long"),
    ],
)
def test_the_console_shows_a_hit_as_text(value: bytes, excerpt: str) -> None:
    assert excerpt_of(value) == excerpt


def scores(query: str, *texts: str, labels: str = "") -> list[float]:
    analyzer = analyzer_of("english")
    terms = analyzer.terms(query, is_query=True)
    items = [analyzer.terms(text, labels=labels) for text in texts]
    return KeywordQuery.of(terms, estimated_weights(terms, items, [], len(items)), 1).scores_of(items).tolist()


def test_added_terms_find_more_but_keep_the_ranking() -> None:
    *whole, part = scores("getUser", *["billing still depends on getUser until the next release"] * 5, "getUserName")
    assert min(whole) > part > 0
    texts = "out of memory", "a printer", "a train"
    plain = scores("memory", *texts)
    labelled = scores("memory", *texts, labels="memory")
    assert labelled[0] == plain[0] > labelled[1] > plain[1] == 0
    assert scores("Łódź", "Łódź Paris", "Rome") == scores("Paris", "Łódź Paris", "Rome")
