"""The public client calls, one module per feature. client/async_client.py combines them into `DHTClient`."""
