"""A training job that saves a checkpoint once it gets SIGTERM."""

import signal
import threading

from agi.core.dht import SyncDHTClient

signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
with SyncDHTClient() as client:
    client.connect()
    print("training", flush=True)
    signal.sigwait([signal.SIGTERM])
    threading.Event().wait(2)  # Nodes that obeyed the signal would be gone by now.
    client.put("checkpoint", b"weights")
