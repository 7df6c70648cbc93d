apiVersion: v2
name: agi-dht
description: A replicated key-value store with no central coordinator
type: application
version: 0.4.0
kubeVersion: ">=1.27.0-0"
