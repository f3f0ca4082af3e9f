# A three-node cluster on one machine. Start it with:
#   export CLUSTER_SECRET=$(openssl rand -hex 32); docker compose up --build
# Point clients at it with:
#   export LOCK_MANAGER_URL=http://127.0.0.1:8000,http://127.0.0.1:8001,http://127.0.0.1:8002
#
# The ports are published on loopback only and require no token. Replace --insecure with
# --tokens_file before you publish them on another address.
#
# The nodes share one network namespace, as in a pod. 127.0.0.1:800x therefore refers to the same
# node in the containers and on the host, so redirects and addresses in responses work for clients.
name: lock-manager
x-node: &node
  build:
    context: ..
    dockerfile: deploy/Containerfile
  image: lock-manager
  network_mode: service:network
  environment:
    CLUSTER_SECRET: "${CLUSTER_SECRET:?set it to a long random string}"
  restart: on-failure:5
services:
  network:
    image: docker.io/library/python:3.13-slim
    init: true
    command: [sleep, infinity]
    ports: ["127.0.0.1:8000-8002:8000-8002"]
    restart: on-failure:5
  node1:
    <<: *node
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
