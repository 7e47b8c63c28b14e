# Three nodes on this machine. Start them with: docker compose up --detach
#
# All nodes and the CA's key share one volume. That is enough for development, and for one machine.
# The guide docs/operating/containers.md explains more.
name: quorate

x-quorate: &quorate
  image: quorate:0.4.0-dev
  volumes:
    - data:/var/lib/quorate
  environment: &environment
    # For commands such as: docker compose exec node-1 quorate status
    QUORATE_CONFIG: /var/lib/quorate/cluster/client.toml

x-node: &node
  <<: *quorate
  depends_on:
    init:
      condition: service_completed_successfully
  environment:
    <<: *environment
    # All addresses of the container. `ports` decides who can reach them. If a container runs
    # several nodes, they share these ports.
    QUORATE_HTTP_LISTEN: 0.0.0.0:8080
    QUORATE_ADMIN_LISTEN: 0.0.0.0:8080
    # Plain HTTP. Clients still need a token. This command copies the first one:
    # docker compose cp node-1:/var/lib/quorate/cluster/client/token.header .
    QUORATE_HTTP_INSECURE: "true"
    # Without tokens, other containers can use only these names in URLs.
    QUORATE_HTTP_HOSTS: node-1,node-2,node-3,node-4
    # Per node. Otherwise each container takes the whole memory of the machine for its own.
    QUORATE_MEMORY_BYTES: 1 GiB
  restart: unless-stopped
  stop_grace_period: 1m

services:
  init:
    <<: *quorate
    command: init /var/lib/quorate/cluster --host node-1,node-2,node-3 --if-missing

  node-1:
    <<: *node
    command: server --config /var/lib/quorate/cluster/node-1.toml
    ports: ["127.0.0.1:8080:8080"]
    healthcheck:
      test: [CMD, /usr/bin/quorate, ready, --endpoint, "node-1:7401", --timeout, 5s]

  node-2:
    <<: *node
    command: server --config /var/lib/quorate/cluster/node-2.toml
    ports: ["127.0.0.1:8081:8080"]
    healthcheck:
      test: [CMD, /usr/bin/quorate, ready, --endpoint, "node-2:7402", --timeout, 5s]

  node-3:
    <<: *node
    command: server --config /var/lib/quorate/cluster/node-3.toml
    ports: ["127.0.0.1:8082:8080"]
    healthcheck:
      test: [CMD, /usr/bin/quorate, ready, --endpoint, "node-3:7403", --timeout, 5s]

  # A fourth node, which joins the others: docker compose --profile node-4 up --detach
  prepare-4:
    <<: *quorate
    profiles: [node-4]
    command: >-
      prepare /var/lib/quorate/cluster /var/lib/quorate/node-4 --name node-4 --host node-4
    depends_on: [node-1, node-2, node-3]

  node-4:
    <<: *node
    profiles: [node-4]
    command: server --config /var/lib/quorate/node-4/node-4.toml
    ports: ["127.0.0.1:8083:8080"]
    depends_on:
      prepare-4:
        condition: service_completed_successfully
    healthcheck:
      test: [CMD, /usr/bin/quorate, ready, --endpoint, "node-4:7404", --timeout, 5s]

volumes:
  data:
