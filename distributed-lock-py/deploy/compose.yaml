# A three-node cluster on one machine. Start it with:
#   export CLUSTER_SECRET=$(openssl rand -hex 32); docker compose up --build
# Point clients at it with:
#   export LOCK_MANAGER_URL=http://127.0.0.1:8000,http://127.0.0.1:8001,http://127.0.0.1:8002
#
# The ports are published on loopback only and require no token. Replace --insecure with
# --tokens_file before you publish them on another address.
#
# The nodes share one network namespace, because their volumes store the addresses 127.0.0.1:800x.
# Other containers of this project use node1:8000, node2:8001, node3:8002.
name: lock-manager
x-node: &node
  image: lock-manager
  pull_policy: never  # The first node builds the image for all.
  network_mode: service:network
  environment:
    CLUSTER_SECRET: "${CLUSTER_SECRET:?set it to a long random string}"
    LOCK_MANAGER_BEHIND_NAT: "yes"
  restart: on-failure:5
services:
  network:
    image: docker.io/library/python:3.15-slim
    init: true
    command: [sleep, infinity]
    networks:
      default:
        aliases: [node1, node2, node3]
    ports: ["127.0.0.1:8000-8002:8000-8002"]
    restart: on-failure:5
  node1:
    <<: *node
    build: {context: .., dockerfile: deploy/Containerfile}
    command:
      - serve
      - --insecure
      - --id=node1
      - --raft_addr=127.0.0.1:7000
      - --http_addr=0.0.0.0:8000
      - --advertise_http_addr=127.0.0.1:8000
      - --peers=127.0.0.1:7000,127.0.0.1:7001,127.0.0.1:7002
      - --peer_http_addrs=127.0.0.1:8000,127.0.0.1:8001,127.0.0.1:8002
    healthcheck:
      test: [CMD, lock-manager, status, "--url=http://127.0.0.1:8000"]
    volumes: ["node1:/data"]
  node2:
    <<: *node
    command:
      - serve
      - --insecure
      - --id=node2
      - --raft_addr=127.0.0.1:7001
      - --http_addr=0.0.0.0:8001
      - --advertise_http_addr=127.0.0.1:8001
      - --peers=127.0.0.1:7000,127.0.0.1:7001,127.0.0.1:7002
      - --peer_http_addrs=127.0.0.1:8000,127.0.0.1:8001,127.0.0.1:8002
    healthcheck:
      test: [CMD, lock-manager, status, "--url=http://127.0.0.1:8001"]
    volumes: ["node2:/data"]
  node3:
    <<: *node
    command:
      - serve
      - --insecure
      - --id=node3
      - --raft_addr=127.0.0.1:7002
      - --http_addr=0.0.0.0:8002
      - --advertise_http_addr=127.0.0.1:8002
      - --peers=127.0.0.1:7000,127.0.0.1:7001,127.0.0.1:7002
      - --peer_http_addrs=127.0.0.1:8000,127.0.0.1:8001,127.0.0.1:8002
    healthcheck:
      test: [CMD, lock-manager, status, "--url=http://127.0.0.1:8002"]
    volumes: ["node3:/data"]
volumes:
  node1:
  node2:
  node3:
