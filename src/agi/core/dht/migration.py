"""The public import path for migrating data between an application's own stores (agi_hpc/migration.py)."""

from agi.core.dht.agi_hpc.migration import ClusterBackend, DataMigrator, MigrationPlan

__all__ = ["ClusterBackend", "DataMigrator", "MigrationPlan"]
