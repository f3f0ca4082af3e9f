# Start a three-node cluster on one machine:
#   export CLUSTER_SECRET=$(openssl rand -hex 32); docker compose up --build
# Point clients at it:
#   export MESI_CACHE_URL=http://127.0.0.1:8000,http://127.0.0.1:8001,http://127.0.0.1:8002
#
# The ports are published on loopback only, and clients need no token. Replace --insecure with
# --tokens_file before you publish them on another address.
#
# The nodes share one network namespace, because their volumes store the addresses 127.0.0.1:800x.
# Other containers of this project use nodea:8000, nodeb:8001, nodec:8002.
name: mesi-cache
x-node: &node
  image: mesi-cache
  pull_policy: never  # The first node builds the image for all.
  network_mode: service:network
  environment:
    CLUSTER_SECRET: "${CLUSTER_SECRET:?set CLUSTER_SECRET to a long random string}"
    MESI_CACHE_BEHIND_NAT: "yes"
  restart: on-failure:5
services:
  network:
    image: docker.io/library/python:3.15-slim
    init: true
    command: [sleep, infinity]
    networks:
      default:
        aliases: [nodea, nodeb, nodec]
    ports: ["127.0.0.1:8000-8002:8000-8002"]
    restart: on-failure:5
  nodea:
    <<: *node
    build: {context: .., dockerfile: deploy/Containerfile}
    command:
      - serve
      - --insecure
      - --id=nodeA
      - --addr=0.0.0.0:8000
      - --advertise_addr=127.0.0.1:8000
      - --peers=http://127.0.0.1:8001,http://127.0.0.1:8002
    healthcheck:
      test: [CMD, mesi-cache, status, "--url=http://127.0.0.1:8000"]
    volumes: ["nodea:/data"]
  nodeb:
    <<: *node
    command:
      - serve
      - --insecure
      - --id=nodeB
      - --addr=0.0.0.0:8001
      - --advertise_addr=127.0.0.1:8001
      - --peers=http://127.0.0.1:8000,http://127.0.0.1:8002
    healthcheck:
      test: [CMD, mesi-cache, status, "--url=http://127.0.0.1:8001"]
    volumes: ["nodeb:/data"]
  nodec:
    <<: *node
    command:
      - serve
      - --insecure
      - --id=nodeC
      - --addr=0.0.0.0:8002
      - --advertise_addr=127.0.0.1:8002
      - --peers=http://127.0.0.1:8000,http://127.0.0.1:8001
    healthcheck:
      test: [CMD, mesi-cache, status, "--url=http://127.0.0.1:8002"]
    volumes: ["nodec:/data"]
volumes:
  nodea:
  nodeb:
  nodec:
