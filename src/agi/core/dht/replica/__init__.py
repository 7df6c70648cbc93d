"""The local replica: its records, its Paxos acceptor and group commit."""
