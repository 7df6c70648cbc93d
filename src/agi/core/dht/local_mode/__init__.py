"""Local mode: applications open a directory by path and share one background node, with no port and no setup.

    client                              data directory                        node/lifecycle/local_mode.py
    open("./state") ----> dht.sock: is a node listening? -------- yes ----------> normal handshake
                          no: dht.lock, so only one client starts the node -----> opens the store, listens
    <---------------------------------------------------------------------------- "listening"

The last client's `close` waits until the node has closed the directory. The process then stays on standby for a moment
(local_mode/standby.py). A read-only client needs no node process (node/lifecycle/reader.py).

`agi-dht serve --path` can take over the directory
(node/lifecycle/takeover.py), and the same clients then reach that node by the same path.
"""
