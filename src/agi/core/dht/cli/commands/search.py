"""`agi-dht search`: vector and keyword search from the shell."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, BinaryIO

import click
import msgspec

from agi.core.dht.cli import options, output
from agi.core.dht.cli.connection import cluster_options, connected
from agi.core.dht.cli.transfer import files
from agi.core.dht.errors import UNREADABLE, InvalidRequest, NotFound

if TYPE_CHECKING:
    from agi.core.dht.client import CollectionItem, SyncCollection, SyncDHTClient
    from agi.core.dht.protocol.formats.vectors import Definition

SHOWN_BYTES = 60
FINDING = ("--text", "--like", "--vector", "--list")
FILTERING = (*FINDING, "--count", "--delete")
NEEDS = {
    "text": ("--text", "--like", "--vector"),
    "where": FILTERING,
    "under": FILTERING,
    "limit": FINDING,
    "after": ("--list",),
    "fields": ("--update",),
    "remove": ("--update",),
    "text-field": ("--index",),
    "replace": ("--index",),
}
"""For each option, the actions that use it."""


@click.command()
@click.argument("collection", default="")
@click.option("--text", metavar="WORDS", help="Find these keywords. With --like or --vector, the search is hybrid.")
@click.option("--keyword-weight", type=float, metavar="0..1", help="The weight of --text in a hybrid score.")
@click.option("--like", metavar="KEY", help="Find the nearest neighbours of this item.")
@click.option("--vector", type=click.File("rb"), metavar="FILE", help="Find the nearest neighbours of this JSON array.")
@click.option("--limit", default=10, show_default=True, metavar="N", help="The maximum number of results.")
@click.option("--list", "listing", is_flag=True, help="List the matching items in key order.")
@click.option("--after", metavar="KEY", help="With --list: begin after this item.")
@click.option("--count", is_flag=True, help="Count the matching items.")
@click.option("--delete", is_flag=True, help="Delete the items that match --where or --under.")
@click.option("--update", metavar="KEY", help="Change this item's metadata with --fields or --remove.")
@click.option("--fields", metavar="JSON", help="""With --update: the fields to set, such as '{"year": 2026}'.""")
@click.option("--remove", multiple=True, metavar="FIELD", help="With --update: a field to remove. Can be repeated.")
@click.option("--index", is_flag=True, help="Index the values of the items that have no text yet.")
@click.option("--text-field", metavar="FIELD", help="With --index: index this field instead of the value.")
@click.option(
    "--replace", is_flag=True, help="With --index: also reindex the items that already have a text, replacing it."
)
@click.option("--drop", is_flag=True, help="Delete the collection with all of its items.")
@click.option("--where", metavar="JSON", help="""A metadata filter, such as '{"year": {"$gte": 2025}}'.""")
@click.option("--under", default="", metavar="PREFIX", help="Only items whose keys have this prefix.")
@click.option("--dims", type=int, metavar="N", help="Define the collection, with this many dimensions.")
@click.option("--metric", default="cosine", show_default=True, help="Distance metric: cosine, dot or euclid.")
@click.option("--model", default="", metavar="NAME", help="The name of the embedding model.")
@click.option("--language", default="", metavar="NAME", help="Enable keyword search in this language, such as english.")
@cluster_options()
def search(
    collection: str,
    like: str | None,
    vector: BinaryIO | None,
    limit: int,
    where: str | None,
    under: str,
    dims: int | None,
    metric: str,
    model: str,
    listing: bool = False,
    after: str | None = None,
    count: bool = False,
    delete: bool = False,
    drop: bool = False,
    update: str | None = None,
    fields: str | None = None,
    remove: tuple[str, ...] = (),
    **keywords: Any,
) -> None:
    """Run a vector or keyword search, or manage collections.

    Applications store items through client.collection(COLLECTION). Without an argument, this lists the collections.

    --json prints {"collection", "dims", "metric", "model", and any "language"} per collection, {"key", "score",
    "value", "fields"} per item, and {"count"}, {"deleted"}, {"indexed"}, {"updated": key} or {"dropped": collection}. A
    date is written as {"$date": "2026-03-01"}, also in --where and --fields.

    Examples:

        agi-dht search notes: --dims 384

        agi-dht search notes: --like ada:1 --under ada:

        agi-dht search notes: --language english --index

        agi-dht search notes: --text 'ERR_4031 login'

        agi-dht search notes: --count --where '{"tags": {"$contains": "tea"}}'

        agi-dht search notes: --update ada:1 --fields '{"year": 2026}'
    """
    finding = {"--like": like is not None, "--vector": vector is not None, "--list": listing}
    finding |= _keyword_actions(keywords, has_vector=like is not None or vector is not None)
    language = keywords["language"]
    action = _action(finding | {"--count": count, "--delete": delete, "--drop": drop, "--update": update is not None})
    defining = dims is not None or options.given_options("--metric") or model or language
    _check_options(collection, action, is_defining=bool(defining), has_changes=fields is not None or bool(remove))
    conditions = _object(where, "--where")
    changes = _object(fields, "--fields")
    near = None if vector is None else _numbers(files.blocking(vector).read())
    request = _Request(action, conditions, under, limit, after, like, near, update or "", changes, remove, keywords)
    with connected(reads=True) as client:
        if not collection:
            _list(client)
        elif drop:
            _drop(client, collection)
        else:
            if dims is not None or language:
                request.check(dims)
            request.run(collection, _open(client, collection, dims, metric, model, language))


def _keyword_actions(keywords: dict[str, Any], *, has_vector: bool) -> dict[str, bool]:
    has_text = keywords["text"] is not None
    if keywords["keyword_weight"] is not None and not (has_text and has_vector):
        raise click.UsageError("--keyword-weight requires --text with --like or --vector")
    return {"--text": has_text and not has_vector, "--index": keywords["index"]}


def _action(requested: dict[str, bool]) -> str:
    chosen = [option for option, given in requested.items() if given]
    if len(chosen) > 1:
        raise click.UsageError(f"{chosen[0]} cannot be combined with {chosen[1]}")
    return chosen[0] if chosen else ""


def _check_options(collection: str, action: str, *, is_defining: bool, has_changes: bool) -> None:
    """Refuses options that the action would ignore. With --where, for example, --drop would still delete every item."""
    if not collection and (action or is_defining):
        raise click.UsageError("a collection name is required, such as notes:")
    for name, actions in NEEDS.items():
        if action not in actions and options.given_options(f"--{name}"):
            raise click.UsageError(f"--{name} requires {' or '.join(actions)}")
    if action == "--drop" and is_defining:
        raise click.UsageError("--drop cannot be combined with --dims, --metric, --model or --language")
    if action == "--update" and not has_changes:
        raise click.UsageError("--update requires --fields or --remove")


@dataclass(frozen=True, slots=True)
class _Request:
    """An action on a collection's items, with its arguments. Without an action, it describes the collection."""

    action: str
    where: dict[str, Any]
    under: str
    limit: int
    after: str | None
    like: str | None
    near: Any
    updated: str
    changes: dict[str, Any]
    remove: tuple[str, ...]
    keywords: dict[str, Any]

    def check(self, dims: int | None) -> None:
        """Validates the arguments, so that an invalid request fails before it creates the collection. Raises
        InvalidRequest."""
        from agi.core.dht.protocol.formats.metadata import pack_fields
        from agi.core.dht.protocol.formats.vectors import HITS_MAX, vectors_of
        from agi.core.dht.search.filters import Filter

        Filter(self.where)
        pack_fields(self.changes)
        if self.action == "--vector" and dims is not None:
            vectors_of(self.near, dims)
        if self.action == "--delete" and not (self.where or self.under):
            raise InvalidRequest("--delete requires a condition in --where, or --under; got neither")
        if self.limit < 1 or (self.limit > HITS_MAX and self.action != "--list"):
            raise InvalidRequest(f"--limit must be positive, and at most {HITS_MAX} in a search; got {self.limit}")

    def run(self, collection: str, items: SyncCollection) -> None:
        action = self.action
        where = self.where
        under = self.under
        if not action:
            _describe(collection, items.definition)
        elif action == "--update":
            if not items.update_fields(self.updated, self.changes, remove=self.remove):
                raise NotFound(f"{items.prefix}{self.updated} does not exist")
            if output.as_json():
                output.document({"updated": self.updated})
        elif action == "--index":
            _number("indexed", _index(items, self.keywords["text_field"], replace=self.keywords["replace"]))
        elif action == "--count":
            _number("count", items.count(where=where, under=under))
        elif action == "--delete":
            _number("deleted", items.delete_where(where, under=under))
        elif action == "--list":
            found = items.list_items(self.limit, where=where, under=under, after=self.after)
            for item in output.listed(found, "no items"):
                _show(item, None)
        else:
            near = self.near if self.like is None else _vector_of(items, self.like)
            text = self.keywords["text"]
            weight = self.keywords["keyword_weight"]
            hits = items.search(near, self.limit, text=text, keyword_weight=weight, where=where, under=under)
            for hit in output.listed(hits, "no items"):
                _show(hit, hit.score)


def _open(
    client: SyncDHTClient, collection: str, dims: int | None, metric: str, model: str, language: str
) -> SyncCollection:
    items = client.collection(collection, dims=dims, metric=metric, model=model, language=language)
    # The client does not check this if the metric is cosine, its default.
    if options.given_options("--metric") and items.definition.metric != metric:
        raise InvalidRequest(f"{collection!r:.80} has the metric {items.definition.metric}; got --metric {metric}")
    return items


def _index(items: SyncCollection, field: str | None, *, replace: bool) -> int:
    """Indexes the items, with a progress bar on a terminal. Returns how many it has changed."""
    from rich.console import Console
    from rich.progress import Progress

    from agi.core.dht.search.filters import MISSING, value_at

    def text_of(item: CollectionItem) -> str | None:
        if (text := value_at(item.fields, (field or "",))) is MISSING:
            lacking.append(item.key)
        elif not isinstance(text, str):
            raise InvalidRequest(f"the field {field!r:.40} of {item.key!r:.80} must be a string; got {text!r:.40}")
        return text if isinstance(text, str) else None

    lacking: list[str] = []
    console = Console(stderr=True)
    with Progress(console=console, transient=True, disable=not console.is_terminal) as bar:
        task = bar.add_task("indexing", total=items.count() if console.is_terminal else None)
        changed = items.index_texts(
            None if field is None else text_of, replace=replace, progress=lambda done: bar.update(task, completed=done)
        )
    if not changed and not items.list_items(1):
        output.note(f"{items.prefix!r:.80} has no items, and plain values from `put` or `load` are not indexed")
    if lacking:
        lack = "1 key lacks" if len(lacking) == 1 else f"{len(lacking)} keys lack"
        output.note(f"{lack} the field {field!r:.40}, such as {lacking[0]!r:.80}")
    return changed


def _drop(client: SyncDHTClient, collection: str) -> None:
    if not client.drop_collection(collection):
        raise NotFound(f"there is no collection {collection!r:.80}")
    if output.as_json():
        output.document({"dropped": collection})


def _number(name: str, number: int) -> None:
    output.result({name: number}, str(number))


def _show(item: CollectionItem, score: float | None) -> None:
    from agi.core.dht.protocol.formats.metadata import to_json

    if output.as_json():
        scored = {} if score is None else {"score": round(score, 6)}
        fields = msgspec.Raw(to_json(item.fields))
        output.document({"key": item.key, **scored, **output.value_field(item.value), "fields": fields})
    else:
        shown = [] if score is None else [f"{score:.3f}"]
        output.row(*shown, item.key, output.value_text(item.value[:SHOWN_BYTES]))


def _list(client: SyncDHTClient) -> None:
    from agi.core.dht.protocol.formats.vectors import DEFINITIONS, definition_of
    from agi.core.dht.search.definitions import is_definition

    prefix = DEFINITIONS.decode()
    found = ((key, value) for key, value in client.iterate(prefix) if is_definition(value))
    for key, value in output.listed(found, "no collections"):
        _describe(key.removeprefix(prefix), definition_of(value))


def _describe(collection: str, definition: Definition) -> None:
    dims = definition.dims
    metric = definition.metric
    model = definition.model
    if output.as_json():
        language = {"language": definition.language} if definition.language else {}
        output.document({"collection": collection, "dims": dims, "metric": metric, "model": model, **language})
    else:
        output.row(collection, f"{dims} dimensions", metric, model, *filter(None, [definition.language]))


def _vector_of(items: SyncCollection, key: str) -> Any:
    item = items.get(key)
    if item is None or not item.vectors:
        raise NotFound(f"{items.prefix}{key} does not exist or has no vector")
    return item.vectors[0]


def _numbers(text: bytes) -> Any:
    try:
        return msgspec.json.decode(text)
    except UNREADABLE as error:
        raise click.BadParameter(f"--vector must be JSON, such as [0.1, 0.2]: {error}") from None


def _object(text: str | None, option: str) -> dict[str, Any]:
    from agi.core.dht.protocol.formats.metadata import from_json

    try:
        return {} if text is None else from_json(text)
    except ValueError as error:
        raise click.BadParameter(f"""{option} must be JSON, such as '{{"kind": "taste"}}': {error}""") from None
