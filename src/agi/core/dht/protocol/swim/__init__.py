"""The SWIM failure detector as a pure state machine: probes, suspicion and gossip dissemination."""
