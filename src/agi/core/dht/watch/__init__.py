"""Watches: change notifications for a key or a prefix (docs/watch.md; W1 to W13 in design/protocol.md).

The path of an event, from the merge at a replica to the application:

- watch/feeds.py: a node tracks the keys that it has merged (watch/client_feed.py) and reports them to each watcher;
  watch/ranges.py finds the watchers of a key
- watch/manager.py: a watcher routes the nodes' messages to its subscriptions, and runs their quorum reads
- watch/subscriptions.py: a subscription follows all nodes and detects gaps in their feeds (watch/feed_state.py)
- watch/reconcile.py: reconciles the nodes' reports until a state is confirmed
- watch/inbox.py: buffers events for the application, which reads them through `Watch` and `LiveCopy` (watch/reader.py)
- watch/invalidation.py: invalidates the entries of `client.cache` (watch/cache_entries.py)

There are two kinds of watcher, each with an adapter (watch/interfaces.py): client/cluster/watch_view.py for clients,
and node/handlers/watch_relay.py for gRPC callers and the console.
"""
