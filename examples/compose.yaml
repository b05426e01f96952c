# Three servers of the chat example as one cluster. From the root of the repository:
#   ROOMCAST_SECRET=$(openssl rand -hex 32) docker compose -f examples/compose.yaml up
# The chat is on http://localhost:3000, and that of each server on http://localhost:3001 to 3003. The dashboard is on
# http://localhost:9001 to 9003.

x-server: &server
  build:
    context: ..
    dockerfile: examples/Dockerfile
  command: --node
  environment: &environment
    ROOMCAST_HTTP: 0.0.0.0:3000
    ROOMCAST_ADMIN: 0.0.0.0:9001
    # Refuses clients until the server is ready, and makes each container a failure domain: see docs/hosts.md.
    ROOMCAST_CONTAINER: "true"
    ROOMCAST_LISTEN: 0.0.0.0:7946
    # The names of the services. One that answers is enough.
    ROOMCAST_SEEDS: a:7946,b:7946,c:7946
    ROOMCAST_SECRET: ${ROOMCAST_SECRET:?make one with openssl rand -hex 32}
  # Longer than a server takes to disconnect its clients and to send what is queued.
  stop_grace_period: 30s

services:
  # Sends each request to any server, which works because servers forward requests. For production, see docs/load-balancers.md.
  balancer:
    image: caddy:2-alpine
    volumes: ["./Caddyfile:/etc/caddy/Caddyfile:ro"]
    ports: ["3000:3000"]
  a:
    <<: *server
    environment: { <<: *environment, ROOMCAST_ID: a }
    ports: ["3001:3000", "127.0.0.1:9001:9001"]
  b:
    <<: *server
    environment: { <<: *environment, ROOMCAST_ID: b }
    ports: ["3002:3000", "127.0.0.1:9002:9001"]
  c:
    <<: *server
    environment: { <<: *environment, ROOMCAST_ID: c }
    ports: ["3003:3000", "127.0.0.1:9003:9001"]
