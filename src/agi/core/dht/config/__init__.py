"""Loads the configuration into one immutable value. Precedence: command line, environment, YAML file, defaults.

`schema` and `storing` declare each setting once, `settings` combines them, and `load` reads them. `python -m
agi.core.dht.config docs` generates the settings reference, and `python -m agi.core.dht.config example` generates the
commented example file.

>>> config = load_config(None, {"DHT_PORT": "7100"}, {"dht.replication.factor": 5})
>>> config.network.port, config.replication.factor, config.node_id()
(7100, 5, '127.0.0.1:7100')
"""

from agi.core.dht.config.load import load_config, pairs_of
from agi.core.dht.config.membership import ClusterConfig, NodeConfig
from agi.core.dht.config.schema import (
    ExpiryConfig,
    HintsConfig,
    NetworkConfig,
    ObservabilityConfig,
    ReplicationConfig,
    RequestsConfig,
    RingConfig,
    VersionsConfig,
)
from agi.core.dht.config.settings import ENVIRONMENT, KNOBS, Config, is_loopback, path_name
from agi.core.dht.config.storing import AuditConfig, StorageConfig

__all__ = [
    "ENVIRONMENT",
    "KNOBS",
    "AuditConfig",
    "ClusterConfig",
    "Config",
    "ExpiryConfig",
    "HintsConfig",
    "NetworkConfig",
    "NodeConfig",
    "ObservabilityConfig",
    "ReplicationConfig",
    "RequestsConfig",
    "RingConfig",
    "StorageConfig",
    "VersionsConfig",
    "is_loopback",
    "load_config",
    "pairs_of",
    "path_name",
]
