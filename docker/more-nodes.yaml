# Adds two nodes to the cluster in docker-compose.dht.yaml:
#   docker compose -f docker-compose.dht.yaml -f docker/more-nodes.yaml up -d --build
x-node: &node
  build: {context: ., dockerfile: docker/Dockerfile.dht}
  restart: unless-stopped
  stop_grace_period: 30s
  read_only: true
  tmpfs: [/tmp]

services:
  dht-node-4:
    <<: *node
    environment:
      DHT_NODE_ID: node-4
      DHT_SECURITY_NAMES: dht-node-4
      DHT_PORT: 7000
      DHT_PEERS: dht-node-1:7000,dht-node-2:7000,dht-node-3:7000
      AGI_DHT_HOME: /var/lib/agi/home
    volumes: ["dht-data-4:/var/lib/agi/dht", "dht-home:/var/lib/agi/home"]
  dht-node-5:
    <<: *node
    environment:
      DHT_NODE_ID: node-5
      DHT_SECURITY_NAMES: dht-node-5
      DHT_PORT: 7000
      DHT_PEERS: dht-node-1:7000,dht-node-2:7000,dht-node-3:7000
      AGI_DHT_HOME: /var/lib/agi/home
    volumes: ["dht-data-5:/var/lib/agi/dht", "dht-home:/var/lib/agi/home"]

volumes:
  dht-data-4:
  dht-data-5:
