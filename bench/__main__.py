"""Lists and runs the benchmarks: `python -m bench NAME`."""

import sys

from lab.launcher import Program, launch

PROGRAMS = {
    "figures": Program("bench.figures", "rerun benchmarks, and write their figures into the manual"),
    "regressions": Program("bench.regressions", "CPU time of ordinary workloads against the last release"),
    "steady": Program("bench.steady", "whether each feature costs as much after minutes as at the start"),
    "profile": Program("bench.where", "CPU time by part of the code, with py-spy"),
    "throughput": Program("bench.limit", "three nodes beside a minimal program that only replicates"),
    "variations": Program("bench.variations", "gets and puts with a TTL, TLS, a node down and so on"),
    "tls": Program("bench.tls", "the cost of TLS and of authorization"),
    "peers": Program("bench.peers", "throughput beside Redis, Tarantool, etcd and NATS"),
    "beside": Program("bench.beside", "one such peer in alternation, with a confidence interval"),
    "clients": Program("bench.clients", "many separate clients, beside etcd and Redis Cluster"),
    "load": Program("bench.load", "bulk loads, beside etcd and Redis Cluster"),
    "local": Program("bench.local", "local mode beside sqlite3 and diskcache"),
    "large": Program("bench.large", "large values beside Redis and plain files"),
    "files": Program("bench.files", "files through fsspec, beside s3fs on MinIO"),
    "zarr": Program("bench.zarr_array", "a Zarr array beside a local directory"),
    "consensus": Program("bench.consensus", "compare-and-set, counters, locks and transactions"),
    "delays": Program("bench.delays", "the message delays of a transaction"),
    "locks": Program("bench.locks", "one contended lock, beside etcd"),
    "ranks": Program("bench.ranks", "the ranks of a batch job, beside etcd and TCPStore"),
    "watching": Program("bench.watching", "one change for many watchers"),
    "queues": Program("bench.queues", "job queues beside a Redis list"),
    "jobs": Program("bench.jobs", "from submission to result, beside RQ and Celery"),
    "runs": Program("bench.runs", "the steps and children of a run, beside DBOS"),
    "streams": Program("bench.streams", "event streams beside Redis streams and NATS JetStream"),
    "farm": Program("bench.farm", "a task farm beside Dask's scheduler"),
    "search": Program("bench.search", "vector search beside Chroma, pgvector and Redis"),
    "keywords": Program("bench.keywords", "keyword search beside SQLite and tantivy"),
    "redis": Program("bench.redis_port", "task queues and commands on the Redis port"),
    "trials": Program("bench.trials", "Optuna trials beside a journal in a local file"),
    "services": Program("bench.services", "agent sessions and plans while a node is killed"),
    "failover": Program("bench.failover", "calls while a node fails, beside etcd"),
    "detection": Program("bench.detection", "how soon real nodes detect a crash"),
    "changes": Program("bench.changes", "latency while nodes join, leave, crash and restart"),
    "streaming": Program("bench.streaming", "CPU time per key of rebalancing, repair and scans"),
    "backup": Program("bench.backup", "snapshots and restores against dump and load"),
    "overload": Program("bench.overload", "load at three times capacity, and the recovery"),
    "links": Program("bench.links", "slow links, beside etcd; needs root"),
    "cold": Program("bench.cold", "reads that wait for the disk; needs a C compiler"),
    "growth": Program("bench.growth", "costs by nodes, keys, value size and callers"),
    "members": Program("bench.members", "what the size of a cluster costs each member"),
    "size": Program("bench.size", "three nodes with much data, from a load to a restore"),
}

if __name__ == "__main__":
    try:
        sys.exit(launch("bench", PROGRAMS))
    except ModuleNotFoundError as error:
        error.add_note(
            "docs/reference/benchmarks.md, under 'Running the benchmarks', names the environment of each benchmark."
        )
        raise
