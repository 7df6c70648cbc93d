# Three nodes: docker compose -f docker-compose.dht.yaml up -d --build
# Then, on this machine: agi-dht status --connect localhost:7001
x-node: &node
  build: {context: ., dockerfile: docker/Dockerfile.dht}
  restart: unless-stopped
  stop_grace_period: 30s  # time to drain in-flight requests
  logging: {driver: json-file, options: {max-size: 16m, max-file: "4"}}  # Docker's default has no limit
  read_only: true
  tmpfs: [/tmp]

services:
  dht-node-1:
    <<: *node
    environment:
      DHT_NODE_ID: node-1
      DHT_PORT: 7000
      DHT_PEERS: dht-node-2:7000,dht-node-3:7000
    ports: ["127.0.0.1:7001:7000"]  # local only, because anyone who can reach the port can read and write
    volumes: ["dht-data-1:/var/lib/agi/dht"]
  dht-node-2:
    <<: *node
    environment:
      DHT_NODE_ID: node-2
      DHT_PORT: 7000
      DHT_PEERS: dht-node-1:7000,dht-node-3:7000
    ports: ["127.0.0.1:7002:7000"]
    volumes: ["dht-data-2:/var/lib/agi/dht"]
  dht-node-3:
    <<: *node
    environment:
      DHT_NODE_ID: node-3
      DHT_PORT: 7000
      DHT_PEERS: dht-node-1:7000,dht-node-2:7000
    ports: ["127.0.0.1:7003:7000"]
    volumes: ["dht-data-3:/var/lib/agi/dht"]

volumes:
  dht-data-1:
  dht-data-2:
  dht-data-3:
