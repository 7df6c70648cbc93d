"""The aging test: uses every feature for a long time while the live data stays constant (docs/simulation.md).

Its checks know nothing about any feature or bug:

    level   Under steady load, no measure keeps rising.
    empty   Once the load has stopped and every TTL has passed, the store is nearly empty.
"""
