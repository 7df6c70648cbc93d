"""The sandboxed process that runs Lua scripts. The port starts it (redis/lua/runner.py).

A script works on copies of its keys, which the port writes back only if the keys have not changed meanwhile. If the
script accesses a further key, it continues as if that key were absent, only to find out which others it needs. It is
then re-run with all of them. The same goes for the patterns of a script that lists many. Chunks and tree nodes are
immutable, so it simply waits while the port loads those. If trial runs make little progress, the port lets it wait for
keys too.

Each run gets a new interpreter, so scripts cannot affect each other. The process cannot open files or sockets, and the
port kills it when a script times out.
"""

from __future__ import annotations

import hashlib
import itertools
import os
import signal
import sys
from collections.abc import Callable, Sequence
from functools import cache, lru_cache, partial
from typing import Any, TypeAlias

import msgspec

from agi.core.dht import system
from agi.core.dht.redis.datatypes.multi_key_table import MULTI_KEY
from agi.core.dht.redis.datatypes.single_key_table import ONE_KEY
from agi.core.dht.redis.lua.cjson_cmsgpack import NULL, Cjson, Unpacker, is_table, pack
from agi.core.dht.redis.model.chunked_list import CHUNK_CACHE, ChunksMissing, PinnedChunks
from agi.core.dht.redis.model.glob import glob, literal
from agi.core.dht.redis.model.item import Item, Until, options
from agi.core.dht.redis.model.keyset import KeysMissing, LoadedKeys, perform
from agi.core.dht.redis.model.large_collections import SAMPLING_RNG
from agi.core.dht.redis.model.values import dump, is_in_database, key_of, load, name_of, store_prefix_for
from agi.core.dht.redis.resp.replies import (
    NO_LIST,
    PONG,
    VERSION,
    EncodedReply,
    Pairs,
    RedisError,
    Replies,
    Status,
    encode,
    format_argument,
    number_text,
)
from agi.core.dht.runtime.decoders import msgpack_decoder
from agi.core.dht.runtime.signals import ignore_warning_signals

TRIAL_RUN_INSTRUCTIONS_MAX = 20_000_000
"""The Lua instruction limit of a trial run, which treats keys that are not loaded as absent and so may loop forever."""
LUA_BYTES_MAX = 64 * 1024 * 1024
PROCESS_BYTES_MAX = 512 * 1024 * 1024
RUNS_MAX = 100_000
"""The worker process is replaced after this many script runs, because each run's Lua interpreter leaks a few bytes."""
ALARM_S = 10
"""SIGALRM ends the process when a script runs this long, in case the port has died and cannot kill it."""
TRIAL_CALLS = 20_000
"""How many more commands a script may call after it has accessed a key that is not loaded."""
GUESSED_KEYS = 32
GUESSES_PER_KEY = 16
"""A trial run ends once it lacks GUESSED_KEYS keys, or GUESSES_PER_KEY for each undeclared key that it used before it
became a trial, if that is more. A script that skips absent keys would otherwise ask for its whole backlog."""
FEW_PATTERNS = 2
"""A run ends at an unlisted pattern until this many have been listed. Only then does it go on as a trial, because a
pattern that it lists on a wrong guess may cover the whole database."""
GUESSES_PER_PATTERN = 16
"""A trial run ends at this many unlisted patterns for each listed one, because the real run may stop long before."""
COMPILED_SCRIPTS = 128
COMPILED_BYTES_MAX = 128 * 1024
"""How many scripts stay compiled, and the size of the largest."""
_NO_MEMORY = "not enough memory"
_RERUN = "ERR the script will be re-run with the data that it needs"

_MANY = 4000
"""The most arguments that `redis.call` passes from Lua to Python individually. Longer commands are passed as one table,
because Lua limits calls to a few thousand arguments."""
_PREPARE = b"""
local call, call_many, many, sha1hex, json, null, pack, unpack_, bits, is_trial, steps = ...
local version, text, code, keys, argv, seed = select(12, ...)
math.randomseed(seed)
local fail, catch, compile = error, pcall, loadstring
local function ask(...)
  if select('#', ...) > many then return call_many({...}, select('#', ...)) end
  return call(...)
end
local function checked(reply)
  if type(reply) == 'table' and reply.err then fail(reply, 0) end
  return reply
end
local function caught(ok, ...)
  local why = ...
  if not ok and type(why) == 'table' and type(why.err) == 'string' then return false, why.err end
  return ok, ...
end
local function returned(ok, ...)
  if ok then return ... end
  local why = string.gsub(tostring((...)), '^ERR ', '')
  fail(why == '' and 'not enough memory' or why, 0) -- Python's MemoryError has no text.
end
local function library(run) -- It hides a Python function, and turns its exceptions into strings.
  return function(...) return returned(catch(run, ...)) end
end
pack, unpack_, bits = library(pack), library(unpack_), library(bits)
local hidden, next_, pairs_ = {}, next, pairs
local world = {
  KEYS = keys, ARGV = argv, bit = {}, os = {clock = os.clock}, cjson = {null = null}, _VERSION = _VERSION,
  pcall = function(...) return caught(catch(...)) end,
  cmsgpack = {
    pack = pack,
    unpack = function(text) return unpack_(text) end,
    unpack_one = function(text, at) return unpack_(text, 1, at or 0) end,
    unpack_limit = function(text, most, at) return unpack_(text, most, at or 0) end,
  },
  redis = {
    call = function(...) return checked(ask(...)) end,
    pcall = function(...) return ask(...) end,
    sha1hex = function(...)
      if select('#', ...) ~= 1 then fail('wrong number of arguments', 0) end
      return sha1hex(tostring(...))
    end,
    status_reply = function(text) return {ok = text} end,
    error_reply = function(text) return {err = text == '' and 'ERR' or string.gsub(text, '^-', '')} end,
    setresp = function(version) if version ~= 2 then fail('scripts support only RESP2 replies', 2) end end,
    log = function() end, replicate_commands = function() return true end, set_repl = function() end,
    breakpoint = function() return false end, debug = function() end,
    LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
    REPL_NONE = 0, REPL_AOF = 1, REPL_SLAVE = 2, REPL_REPLICA = 2, REPL_ALL = 3,
    REDIS_VERSION = version, REDIS_VERSION_NUM = 0,
  },
}
for part in string.gmatch(version, '%d+') do
  world.redis.REDIS_VERSION_NUM = world.redis.REDIS_VERSION_NUM * 256 + part
end
for name, run in pairs(json) do
  world.cjson[name] = library(run)
end
for name in string.gmatch('band bor bxor bnot lshift rshift arshift rol ror bswap tobit tohex', '%a+') do
  world.bit[name] = function(...) return bits(name, ...) end
end
for name in string.gmatch([[assert error getmetatable ipairs next rawequal rawget rawset select setmetatable
    tonumber tostring type unpack xpcall string table math coroutine collectgarbage gcinfo]], '%a+') do
  world[name] = _G[name]
end
string.dump = nil
local shown = {__metatable = false}
function shown.__newindex() fail('Attempt to modify a readonly table', 2) end
function shown.__index(_, name)
  if world[name] == nil then
    fail("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
  end
  return world[name]
end
for name, part in pairs(world) do
  if type(part) == 'table' and part ~= keys and part ~= argv then
    world[name] = setmetatable({}, {__index = part, __newindex = shown.__newindex, __metatable = false})
    hidden[world[name]] = part
  end
end
function world.pairs(shell)
  local part = hidden[shell]
  if not part then return pairs_(shell) end
  return function(_, name) return next_(part, name) end, shell, nil
end
world._G = setmetatable({}, shown)
function world.loadstring(text, name)
  if string.byte(text) == 27 then return nil, 'binary chunks are not allowed' end
  local run, wrong = compile(text, name)
  return run and setfenv(run, world._G), wrong
end
function world.load(read, name)
  local parts, part = {}, read()
  while part and part ~= '' do
    parts[#parts + 1], part = part, read()
  end
  return world.loadstring(table.concat(parts), name or '=(load)')
end
local run, wrong = code and setfenv(compile(code), world._G)
if not run then run, wrong = world.loadstring(text, '@user_script') end
if not run then return false, 'ERR Error compiling script (new function): ' .. wrong end
debug.sethook(function() if is_trial() then fail('the trial run has ended', 0) end end, '', steps)
local ok, reply = catch(run)
debug.sethook()
return ok, reply
"""


class KeyCopy(msgspec.Struct, array_like=True):
    """A key's encoded value and expiry, as exchanged between the Redis server and the process that runs Lua scripts.

    Attributes:
        until: whether the client gave the expiry as an absolute time, as with EXPIREAT.
    """

    stored: bytes | None = None
    expires: int = 0
    until: bool = False

    @classmethod
    def of(cls, item: Item) -> KeyCopy:
        stored = None if item.value is None else dump(item.value)
        return cls(stored, int(item.expires), type(item.expires) is Until)

    def item(self) -> Item:
        return Item(load(self.stored), Until(self.expires) if self.until else self.expires)


class ScriptRequest(msgspec.Struct, array_like=True):
    """A request for the worker process to run a Lua script, with the data that the script is known to need.

    Attributes:
        copies: the value and expiry of each key, by its name in the cluster.
        prefix: the key prefix of the selected Redis database.
        now: the current time in milliseconds.
        version: the RESP version for the reply.
        listed: the matching keys for each KEYS pattern that the script has requested.
        key_waits: how many commands may wait for their keys to be loaded. After that the run becomes a trial, which
            treats missing keys as absent and only serves to find out which keys to load.
        time_us: the result of TIME, in microseconds.
        seed: determines the results of `math.random`, and the members that commands such as SPOP draw.
    """

    text: bytes
    keys: list[bytes]
    argv: list[bytes]
    copies: dict[str, KeyCopy]
    prefix: str
    now: int
    version: int
    only_reads: bool
    listed: dict[bytes, list[bytes]] = {}
    key_waits: int = 0
    time_us: int = 0
    seed: int | None = None


class ScriptResult(msgspec.Struct, array_like=True):
    """The outcome of one run of a script.

    Attributes:
        reply: the RESP-encoded reply.
        missing, missing_lists: the keys and KEYS patterns to load before the script is re-run.
        certain: how many leading keys of `missing` the script certainly needs. The rest are guesses.
        missing_chunks: if set, the script is only paused. It waits for these chunks, encoded as a map by id.
        awaited_keys: if set, the script is only paused. It waits for copies of these keys, as a map by name.
        used, used_lists: the keys that it accessed, and the patterns that it listed.
        changed: the modified keys.
        publishes: the PUBLISH commands to run after the commit.
        spent: whether the process must be replaced. Lua is unreliable after it runs out of memory.
    """

    reply: bytes
    missing: list[str] = []
    changed: dict[str, KeyCopy] = {}
    spent: bool = False
    missing_chunks: list[bytes] = []
    missing_lists: list[bytes] = []
    publishes: list[list[bytes]] = []
    certain: int = 0
    used: set[str] = set()
    awaited_keys: list[str] = []
    used_lists: set[bytes] = set()


FetchChunks: TypeAlias = Callable[[list[bytes]], dict[bytes, bytes]]
"""A function that gets chunks from the port. It returns none of them if it fails."""
FetchKeys: TypeAlias = Callable[[list[str]], dict[str, KeyCopy]]
"""The same for keys."""
_decode_chunks = msgspec.msgpack.Decoder(dict[bytes, bytes]).decode
_decode_copies = msgpack_decoder(dict[str, KeyCopy])


@cache
def _compiler() -> Any:
    from lupa import lua51  # type: ignore[import-untyped]  # an optional dependency

    return lua51.LuaRuntime(encoding=None).eval(b"""
        function(text, name)
          local run = string.byte(text) ~= 27 and loadstring(text, name)
          return run and string.dump(run) or nil
        end
    """)


@lru_cache(COMPILED_SCRIPTS)
def _bytecode(text: bytes, name: bytes) -> bytes | None:
    """Compiles Lua source, which takes longer than most scripts run. Returns None if it is invalid or binary."""
    code: bytes | None = _compiler()(text, name)
    return code


class _Script:
    """One run of a script."""

    def __init__(self, work: ScriptRequest, fetch: FetchChunks, fetch_keys: FetchKeys) -> None:
        from lupa import lua51

        self.work = work
        self.held = LoadedKeys(work.now, work.prefix, {name: copy.item() for name, copy in work.copies.items()})
        self.missing: list[str] = []
        self.missing_lists: dict[bytes, None] = {}
        self.used_lists: set[bytes] = set()
        self.certain = self._trial_calls = 0
        self._missing_max = GUESSED_KEYS
        self._fetch = fetch
        self._fetch_keys = fetch_keys
        self._key_waits = work.key_waits
        self.wrong: RedisError | None = None
        """A fatal error, which aborts the script even if the script catches it."""
        self.spent = False
        self.bytes = 0
        self.lua = lua51.LuaRuntime(
            encoding=None, register_eval=False, register_builtins=False, unpack_returned_tuples=True,
            attribute_filter=_refuse, max_memory=LUA_BYTES_MAX,
        )  # fmt: skip

    @property
    def is_trial(self) -> bool:
        """Whether the script has lacked some data, so that this run only finds out what else it needs."""
        return bool(self.missing or self.missing_lists)

    def run(self) -> Any:
        """Runs the script and returns its reply. Raises RedisError."""
        work = self.work
        table = self.lua.table_from
        prepare = self.lua.eval(b"function(text, ...) return loadstring(text)(...) end")
        code = _bytecode(work.text, b"@user_script") if len(work.text) <= COMPILED_BYTES_MAX else None
        try:
            ok, reply = prepare(
                _bytecode(_PREPARE, b"=redis"), self._call, self._call_many, _MANY, _sha1, self._json(), NULL, _packed,
                self._unpacked, _bits, lambda: self.is_trial, TRIAL_RUN_INSTRUCTIONS_MAX, VERSION.encode(),
                work.text, code, table(work.keys), table(work.argv), SAMPLING_RNG.getrandbits(31),
            )  # fmt: skip
        except MemoryError:
            ok = False
            reply = _NO_MEMORY
        if self.wrong is not None:
            raise self.wrong
        if ok:
            return self._reply(reply)
        if is_table(reply):
            raise RedisError(_text(reply[b"err"]))
        message = _NO_MEMORY if isinstance(reply, MemoryError) else _text(reply)
        if _NO_MEMORY in message:
            self.spent = True
            message = f"{_NO_MEMORY}: a script may use at most {LUA_BYTES_MAX >> 20} MiB"
        raise RedisError(message if message.startswith("ERR ") else f"ERR {message}")

    # --- commands

    def _call(self, *words: Any) -> Any:
        try:
            return self._to_lua(self._command(*words))
        except RedisError as error:
            return self.lua.table_from({b"err": str(error).encode("utf-8", "surrogateescape")})

    def _call_many(self, words: Any, count: int) -> Any:
        return self._call(*(words[at] for at in range(1, count + 1)))

    def _command(self, *words: Any) -> Any:
        if self.wrong is not None:
            raise self.wrong
        if not words:
            raise RedisError("ERR Please specify at least one argument for this redis.call() call")
        if not all(isinstance(word, bytes | int | float) and not isinstance(word, bool) for word in words):
            raise RedisError("ERR Lua redis lib command arguments must be strings or integers")
        name, *args = (word if isinstance(word, bytes) else number_text(float(word)) for word in words)
        self.bytes += sum(map(len, args))
        if self.bytes > LUA_BYTES_MAX:
            self.wrong = RedisError(f"ERR a script may pass at most {LUA_BYTES_MAX >> 20} MiB to commands")
            raise self.wrong
        title = name.upper().decode("latin-1")
        quick = _OTHERS.get(title)
        if quick is not None:
            return quick(self, args)
        if title in ("PUBLISH", "SPUBLISH") and len(args) == 2:
            self.held.publishes.append([title.encode(), *args])
            return 0
        command = ONE_KEY.get(title) or MULTI_KEY.get(title)
        if command is None:
            raise RedisError(f"ERR '{format_argument(name)}' cannot run in a script here (agi-dht docs redis)")
        arity = command.arity
        if len(words) != arity if arity > 0 else len(words) < -arity:
            raise RedisError("ERR Wrong number of args calling Redis command from script")
        if command.writes and self.work.only_reads:
            raise RedisError("ERR Write commands are not allowed from read-only scripts.")
        return self._perform(title, [name, *args])

    def _perform(self, title: str, request: list[bytes]) -> Any:
        self._trial_calls += self.is_trial
        with PinnedChunks() as pinned:
            while self._trial_calls <= TRIAL_CALLS:
                try:
                    return perform(self.held, title, request)
                except KeysMissing as missing:
                    if not (copies := self._copies_of(missing.names)):
                        break
                    self.held.items.update((name, copy.item()) for name, copy in copies.items())
                except ChunksMissing as missing:
                    pinned.add(missing.ids)
                    if not (found := self._fetch(CHUNK_CACHE.lacking(missing.ids))):
                        break
                    CHUNK_CACHE.add(found)
        self.wrong = RedisError(_RERUN)
        raise self.wrong

    def _copies_of(self, names: list[str]) -> dict[str, KeyCopy]:
        """Waits for these keys if it may. Otherwise takes them for absent, which makes this a trial run. Returns
        nothing if the run must end."""
        if self._key_waits and not self.is_trial:
            self._key_waits -= 1
            return self._fetch_keys(names)
        if not self.is_trial:
            self.certain = len(names)
            undeclared = self.held.used - {name_of(key, self.work.prefix) for key in self.work.keys}
            self._missing_max = max(GUESSED_KEYS, GUESSES_PER_KEY * len(undeclared))
        elif len(self.missing) >= self._missing_max:
            return {}
        self.missing += names
        return dict.fromkeys(names, KeyCopy())

    def listed(self, pattern: bytes) -> list[bytes]:
        """Returns the keys that match a pattern, taking the script's own writes into account."""
        self._trial_calls += self.is_trial
        if pattern not in self.work.listed:
            self.missing_lists[pattern] = None
            known = len(self.work.listed)
            may_guess = known >= FEW_PATTERNS and len(self.missing_lists) < GUESSES_PER_PATTERN * known
            if not may_guess or self._trial_calls > TRIAL_CALLS:
                self.wrong = RedisError(_RERUN)
                raise self.wrong
        self.used_lists.add(pattern)

        test = glob(pattern)
        prefix = self.work.prefix
        start = store_prefix_for(literal(pattern), prefix)
        candidates = [name for name in self.held.items if name.startswith(start)]
        keys = {name: key_of(name, prefix) for name in candidates if is_in_database(name, prefix)}
        names = {key: name for name, key in keys.items() if test.match(key)}
        self.held.used.update(names.values())
        found = [key for key in self.work.listed.get(pattern, ()) if key not in names]
        return found + [key for key, name in names.items() if self.held.items[name].value is not None]

    def scan(self, words: Sequence[bytes]) -> list[Any]:
        """Runs SCAN, which returns all keys in one page."""
        found = options(tuple(words[1:]), "", "MATCH COUNT TYPE")
        keys = self.listed(found.get("MATCH", b"*"))
        if "TYPE" in found:
            keys = [key for key in keys if self._perform("TYPE", [b"TYPE", key]).encode() == found["TYPE"].lower()]
        return [b"0", keys]

    # --- values

    def _to_lua(self, reply: Any) -> Any:
        if reply is None or reply is NO_LIST:
            return False
        if isinstance(reply, Status):
            return self.lua.table_from({b"ok": reply.encode()})
        if isinstance(reply, float):
            return number_text(reply)
        if type(reply) is dict or type(reply) is Pairs:
            reply = [word for pair in (reply.items() if type(reply) is dict else reply) for word in pair]
        if isinstance(reply, list | tuple | set):
            return self.lua.table_from([self._to_lua(each) for each in reply])
        return reply

    def _reply(self, value: Any, depth: int = 0) -> Any:
        if depth > 100:
            raise RedisError("ERR reached lua stack limit")
        if value is None or value is False:
            return None
        if value is True:
            return 1
        if isinstance(value, int | float):
            return _integer(value)
        if not is_table(value):
            return value if isinstance(value, bytes) else None
        pairs: Any = dict(value.items())  # Replies ignore metatables.
        error = pairs.get(b"err")
        if isinstance(error, bytes):
            return RedisError(_text(error))
        status = pairs.get(b"ok")
        if isinstance(status, bytes):
            return Status(_text(status))
        number = pairs.get(b"double")
        if type(number) in (int, float):
            return float(number)
        digits = pairs.get(b"big_number")
        if isinstance(digits, bytes):
            digits = digits.replace(b"\r", b" ").replace(b"\n", b" ")
            return digits if self.work.version == 2 else EncodedReply(b"(%b\r\n" % digits)
        verbatim = pairs.get(b"verbatim_string")
        if is_table(verbatim):
            form, text = (dict(verbatim.items()).get(name) for name in (b"format", b"string"))
            if isinstance(form, bytes) and isinstance(text, bytes):
                formatted = b"=%d\r\n%-3.3b:%b\r\n" % (len(text) + 4, form, text)
                return text if self.work.version == 2 else EncodedReply(formatted)
        members = pairs.get(b"map")
        if is_table(members):
            return self._aggregate(b"%", list(members.items()), depth)
        members = pairs.get(b"set")
        if is_table(members):
            return self._aggregate(b"~", [(member,) for member in members], depth)
        ends = next(at for at in itertools.count(1) if at not in pairs)
        return [self._reply(pairs[at], depth + 1) for at in range(1, ends)]

    def _aggregate(self, sign: bytes, entries: list[tuple[Any, ...]], depth: int) -> Any:
        """Converts the entries of a Lua map or set to a reply. Their keys may be tables, which a Python dict or set
        cannot hold."""
        replies = [self._reply(each, depth + 1) for entry in entries for each in entry]
        if self.work.version == 2:
            return replies
        return EncodedReply(b"%b%d\r\n%b" % (sign, len(entries), encode(Replies(replies), self.work.version)))

    def _json(self) -> Any:
        """Returns the functions of `cjson`."""
        made = Cjson(self.lua.table_from)
        settings = {name.encode(): partial(made.configure, name) for name in made.settings}
        return self.lua.table_from({b"encode": made.encode, b"decode": made.decode, **settings})

    def _unpacked(self, packed: bytes, most: int = 0, at: int = 0) -> Any:
        """Implements cmsgpack's unpack functions.

        Returns all values or, with a limit or offset, the next offset (-1 at the end) followed by the values.
        """
        if most < 0 or not 0 <= at <= len(packed):
            raise RedisError(f"ERR Invalid request to unpack {most} values from {at}")
        unpacker = Unpacker(packed, at, self.lua.table_from)
        found: list[Any] = []
        wants_all = not (most or at)
        while unpacker.at < len(packed) and (wants_all or len(found) < most):
            found.append(unpacker.next())
        if wants_all:
            return tuple(found)
        return (unpacker.at if unpacker.at < len(packed) else -1, *found)


def _packed(*values: Any) -> bytes:
    return b"".join(map(pack, values))


def _time(script: _Script, _: Sequence[bytes]) -> list[bytes]:
    return [b"%d" % part for part in divmod(script.work.time_us, 1_000_000)]


_OTHERS: dict[str, Callable[[_Script, Sequence[bytes]], Any]] = {
    "TIME": _time,
    "KEYS": lambda script, words: script.listed(words[0] if words else b""),
    "SCAN": _Script.scan,
    "DBSIZE": lambda script, words: len(script.listed(b"*")),
    "PING": lambda script, words: words[0] if words else PONG,
    "ECHO": lambda script, words: words[0] if words else b"",
}


def _refuse(*_: object) -> Any:
    raise AttributeError("scripts cannot access Python objects")


def _text(value: Any) -> str:
    return value.decode("utf-8", "surrogateescape") if isinstance(value, bytes) else str(value)


def _integer(number: float) -> int:
    return int(number) if abs(number) < 1 << 63 else -(1 << 63)


def _sha1(text: bytes) -> bytes:
    return hashlib.sha1(text, usedforsecurity=False).hexdigest().encode()


def _bits(name: bytes, first: float, *others: float) -> int | bytes:
    """Implements the `bit` library, on signed 32-bit integers."""
    number, *more = (int(each) & 0xFFFFFFFF for each in (first, *others))
    by = more[0] & 31 if more else 0
    for other in more if name in (b"band", b"bor", b"bxor") else ():
        if name == b"band":
            number &= other
        elif name == b"bor":
            number |= other
        else:
            number ^= other
    if name == b"tohex":
        digits = int(others[0]) if others else 8
        shown = b"%08x" % number if digits > 0 else b"%08X" % number
        return shown[-min(8, abs(digits)) :]
    if name == b"bnot":
        number ^= 0xFFFFFFFF
    elif name == b"lshift":
        number = number << by & 0xFFFFFFFF
    elif name == b"rshift":
        number >>= by
    elif name in (b"rol", b"ror"):
        by = by if name == b"rol" else 32 - by
        number = (number << by | number >> 32 - by) & 0xFFFFFFFF
    elif name == b"bswap":
        number = int.from_bytes(number.to_bytes(4), "little")
    elif name == b"arshift":
        number = _signed(number) >> by & 0xFFFFFFFF
    return _signed(number)


def _signed(number: int) -> int:
    return number - (1 << 32) if number >> 31 else number


def run(work: ScriptRequest, fetch: FetchChunks = lambda _: {}, fetch_keys: FetchKeys = lambda _: {}) -> ScriptResult:
    SAMPLING_RNG.seed(work.seed)
    script = _Script(work, fetch, fetch_keys)
    result = ScriptResult(b"")
    try:
        reply = script.run()
        if not script.is_trial:
            result.changed = {name: KeyCopy.of(item) for name, item in script.held.changed.items()}
            result.publishes = script.held.publishes
    except RedisError as error:
        reply = error
    except Exception as error:  # noqa: BLE001  # Any access to a Lua table may raise.
        reply = RedisError(f"ERR {_NO_MEMORY if isinstance(error, MemoryError) else error}")
        script.spent = True
    result.reply = encode(reply, work.version)
    result.spent = script.spent
    result.used = script.held.used
    result.missing = script.missing
    result.certain = script.certain
    result.missing_lists = list(script.missing_lists)
    result.used_lists = script.used_lists
    return result


def _send(result: ScriptResult) -> None:
    packed = msgspec.msgpack.encode(result)
    sys.stdout.buffer.write(len(packed).to_bytes(4, "little") + packed)
    sys.stdout.buffer.flush()


def _receive() -> bytes:
    """Returns the port's next message. Exits if the port has."""
    if not (size := sys.stdin.buffer.read(4)):
        os._exit(0)  # Lua would catch an exception.
    return sys.stdin.buffer.read(int.from_bytes(size, "little"))


def _pause(request: ScriptResult) -> bytes:
    left_s = system.set_alarm(0)
    _send(request)
    reply = _receive()
    system.set_alarm(left_s)
    return reply


def _fetch(ids: list[bytes]) -> dict[bytes, bytes]:
    return _decode_chunks(_pause(ScriptResult(b"", missing_chunks=ids)))


def _fetch_keys(names: list[str]) -> dict[str, KeyCopy]:
    return _decode_copies(_pause(ScriptResult(b"", awaited_keys=names)))


def main() -> None:
    for number in (signal.SIGINT, signal.SIGTERM):  # The port ignores them too.
        signal.signal(number, signal.SIG_IGN)
    ignore_warning_signals()
    system.close_inherited()  # The port's sockets.
    decode = msgpack_decoder(ScriptRequest)
    run(
        ScriptRequest(b"return redis.call('get', 'k')", [], [], {"k": KeyCopy()}, "", 0, 2, False)
    )  # Triggers all lazy imports.
    system.confine(PROCESS_BYTES_MAX)
    sys.stdout.buffer.write(b"!")
    sys.stdout.buffer.flush()
    for runs in itertools.count(1):
        work = decode(_receive())
        system.set_alarm(ALARM_S)
        result = run(work, _fetch, _fetch_keys)
        system.set_alarm(0)
        result.spent |= runs == RUNS_MAX
        _send(result)


if __name__ == "__main__":
    main()
