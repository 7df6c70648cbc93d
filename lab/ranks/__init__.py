"""The ranks of a batch job: many new clients with default settings, which start together and use the same keys.

python -m lab ranks 8192 --nodes 64 --steps barrier          # simulated, with CPU costs
agi-dht launch --per-host 8 -- python -m lab ranks 256 --real    # a process for each rank
"""
