"""An fsspec file system, `dht://path`, for pandas, xarray, Zarr, h5py and PyTorch (docs/files.md)."""

from agi.core.dht.integrations.fsspec.filesystem import DHTFileSystem

__all__ = ["DHTFileSystem"]
