"""Makes mypy check both bindings against the protocols."""

from collections.abc import Callable
from typing import Any, ParamSpec, TypeVar

import rocksdict

from agi.core.dht.storage.rocksdb.c_api import database, options
from agi.core.dht.storage.rocksdb.interface import protocols

_Parameters = ParamSpec("_Parameters")
_Instance = TypeVar("_Instance")

def implements(protocol: Callable[_Parameters, _Instance]) -> Callable[[Callable[_Parameters, _Instance]], None]:
    """Checks a class's members, and also its constructor, which an assignment to `type[protocol]` would not."""

# The ctypes binding
implements(protocols.AccessType)(options.AccessType)
implements(protocols.BlockBasedIndexType)(options.BlockBasedIndexType)
implements(protocols.BottommostLevelCompaction)(options.BottommostLevelCompaction)
implements(protocols.DBCompactionStyle)(options.DBCompactionStyle)
implements(protocols.DBCompressionType)(options.DBCompressionType)
implements(protocols.DBRecoveryMode)(options.DBRecoveryMode)
implements(protocols.Cache)(options.Cache)
implements(protocols.Env)(options.Env)
implements(protocols.DBPath)(options.DBPath)
implements(protocols.UniversalCompactOptions)(options.UniversalCompactOptions)
implements(protocols.ReadOptions)(options.ReadOptions)
implements(protocols.CompactOptions[options.BottommostLevelCompaction])(options.CompactOptions)
implements(protocols.BlockBasedOptions[options.Cache, options.BlockBasedIndexType])(options.BlockBasedOptions)
implements(
    protocols.Options[
        options.BlockBasedOptions,
        options.UniversalCompactOptions,
        options.DBPath,
        options.DBCompactionStyle,
        options.DBCompressionType,
        options.DBRecoveryMode,
    ]
)(options.Options)
implements(protocols.WriteBatch[bytes])(database.WriteBatch)
implements(
    protocols.Rdict[
        options.Options,
        options.AccessType,
        options.ReadOptions,
        options.CompactOptions,
        database.WriteBatch,
        bytes,
        bytes,
        list[bytes | None],
    ]
)(database.Rdict)

# rocksdict
class RocksdictReadOptions(rocksdict.ReadOptions):
    def fill_cache(self, enabled: bool, /) -> None: ...  # type: ignore[override]  # its stub lacks the argument

implements(protocols.AccessType)(rocksdict.AccessType)
implements(protocols.BlockBasedIndexType)(rocksdict.BlockBasedIndexType)
implements(protocols.BottommostLevelCompaction)(rocksdict.BottommostLevelCompaction)
implements(protocols.DBCompactionStyle)(rocksdict.DBCompactionStyle)
implements(protocols.DBCompressionType)(rocksdict.DBCompressionType)
implements(protocols.DBRecoveryMode)(rocksdict.DBRecoveryMode)
implements(protocols.Cache)(rocksdict.Cache)
implements(protocols.Env)(rocksdict.Env)
implements(protocols.DBPath)(rocksdict.DBPath)
implements(protocols.UniversalCompactOptions)(rocksdict.UniversalCompactOptions)
implements(protocols.ReadOptions)(RocksdictReadOptions)
implements(protocols.CompactOptions[rocksdict.BottommostLevelCompaction])(rocksdict.CompactOptions)
implements(protocols.BlockBasedOptions[rocksdict.Cache, rocksdict.BlockBasedIndexType])(rocksdict.BlockBasedOptions)
implements(
    protocols.Options[
        rocksdict.BlockBasedOptions,
        rocksdict.UniversalCompactOptions,
        rocksdict.DBPath,
        rocksdict.DBCompactionStyle,
        rocksdict.DBCompressionType,
        rocksdict.DBRecoveryMode,
    ]
)(rocksdict.Options)
implements(protocols.WriteBatch[rocksdict.ColumnFamily])(rocksdict.WriteBatch)
implements(
    protocols.Rdict[
        rocksdict.Options,
        rocksdict.AccessType,
        rocksdict.ReadOptions,
        rocksdict.CompactOptions,
        rocksdict.WriteBatch,
        rocksdict.ColumnFamily,
        Any,
        Any,
    ]
)(rocksdict.Rdict)
