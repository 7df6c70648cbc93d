"""Swarm testing: each seed mixes its own subset of the public calls on shared keys, under its own constants.

lab/swarm/mix.py lists the calls, and lab/swarm/run.py runs them on a simulated cluster. design/testing.md explains
the method.

A finding names the check that failed:

- model: Every get, scan, watch, copy, cache and search returns a write that no acknowledged write had replaced when it
  began. Counters, account totals and fencing tokens are right, and every acknowledged job runs or is dead-lettered,
  also in the copy that a dump makes. An invalid call writes nothing. Streams have each event once and in order.
- error: Without faults, incidents and lowered bounds, no call fails except by a conflict with another writer.
- access: A forbidden write fails, and nothing else is denied. Without faults, a role change or revocation is in force
  within 2 s.
- crash, hang: Every call returns or raises a `DHTError`.
- liveness: At rest every feature works, and new keys can be written to all replicas.
- parked, leak: At rest no node keeps a reply, request, scan, promise or hint, and a closed client leaves no task.
- garbage: At rest the nodes free all chunks of deleted large values and streams, and of interrupted writes.
- damage: The scrub finds all damage, and it heals within 120 s, unless no other replica has the record.
- trees: At rest every Merkle tree matches its node's records, whether it was built, saved or rebuilt.
- identity: A start with the wrong node id, cluster name or ring settings leaves the directory unchanged.

The model checks regular registers and treats a failed write as possible, so it complements the linearizability and
serializability checkers of the other workloads.
"""
