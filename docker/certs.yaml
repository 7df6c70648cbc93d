# Runs the nodes in docker-compose.dht.yaml with --certs, which adds the audit log and logins on the Redis port:
#   docker compose -f docker-compose.dht.yaml -f docker/certs.yaml up -d --build
# To get an admin identity for clients on this machine:
#   (umask 077; docker compose -f docker-compose.dht.yaml exec -T dht-node-1 cat /var/lib/agi/certs/admin.pem >admin.pem)
#   agi-dht --identity admin.pem status --connect localhost:7001
x-node: &node
  environment:
    DHT_SECURITY_CERTS: /var/lib/agi/certs
  volumes: ["dht-certs:/var/lib/agi/certs"]

services:
  dht-node-1: *node
  dht-node-2: *node
  dht-node-3: *node

volumes:
  dht-certs:
