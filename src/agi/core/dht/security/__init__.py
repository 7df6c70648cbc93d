"""TLS certificates: a minimal certificate authority (CA), and the identity that a process presents."""
