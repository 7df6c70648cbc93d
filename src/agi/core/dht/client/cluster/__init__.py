"""The client's view of the cluster's nodes, and its connections to them."""
