"""Scalability benchmark: varies nodes, replicas, keys, value size and callers, one at a time around a baseline.

    python -m bench growth [--dimensions nodes,keys] [--keys-max 10000000] [--quick] [--json FILE] [--docs FILE]

| module | task |
|---|---|
| `plan` | chooses the points to measure |
| `site` | runs one cluster |
| `measure` | applies load to it and measures it |
| `runner` | runs the rounds |
| `report`, `plots` | present the results |

In each round, each cluster is started on its data, measured at all its points, and stopped, with no other cluster
running. Drift in the machine's speed therefore affects all points alike. Every round also measures startup time.
"""
