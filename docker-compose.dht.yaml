# Three nodes: docker compose -f docker-compose.dht.yaml up -d --build
# Then get an identity for this machine, and use it:
#   (umask 077; docker compose -f docker-compose.dht.yaml exec -T dht-node-1 agi-dht certs user me --role admin --print >me.pem)
#   agi-dht --identity me.pem status --connect localhost:7001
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
      DHT_SECURITY_NAMES: dht-node-1
      DHT_PORT: 7000
      DHT_PEERS: dht-node-2:7000,dht-node-3:7000
      AGI_DHT_HOME: /var/lib/agi/home
    ports: ["127.0.0.1:7001:7000"]  # remove the address to serve other machines
    volumes: ["dht-data-1:/var/lib/agi/dht", "dht-home:/var/lib/agi/home"]
  dht-node-2:
    <<: *node
    environment:
      DHT_NODE_ID: node-2
      DHT_SECURITY_NAMES: dht-node-2
      DHT_PORT: 7000
      DHT_PEERS: dht-node-1:7000,dht-node-3:7000
      AGI_DHT_HOME: /var/lib/agi/home
    ports: ["127.0.0.1:7002:7000"]
    volumes: ["dht-data-2:/var/lib/agi/dht", "dht-home:/var/lib/agi/home"]
  dht-node-3:
    <<: *node
    environment:
      DHT_NODE_ID: node-3
      DHT_SECURITY_NAMES: dht-node-3
      DHT_PORT: 7000
      DHT_PEERS: dht-node-1:7000,dht-node-2:7000
      AGI_DHT_HOME: /var/lib/agi/home
    ports: ["127.0.0.1:7003:7000"]
    volumes: ["dht-data-3:/var/lib/agi/dht", "dht-home:/var/lib/agi/home"]

volumes:
  dht-data-1:
  dht-data-2:
  dht-data-3:
  dht-home:  # the certificate authority, which the first node creates
