# A cluster on one machine:  export CLUSTER_SECRET=$(openssl rand -hex 32); docker compose up --build
# Its clients:  export LOCK_MANAGER_URL=http://127.0.0.1:8000,http://127.0.0.1:8001,http://127.0.0.1:8002
# Only this machine reaches them, without a token. Before you publish more, replace --insecure by --tokens_file.
# The nodes share one network, as in a pod, so 127.0.0.1:800x is the same node inside and on this
# machine: redirects and every address in an answer work for clients, too.
name: lock-manager
x-node: &node
  build:
    context: ..
    dockerfile: deploy/Containerfile
  image: lock-manager
  network_mode: service:network
  environment:
    CLUSTER_SECRET: "${CLUSTER_SECRET:?a long random text}"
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
