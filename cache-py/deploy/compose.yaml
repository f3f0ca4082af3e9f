# Start a three-node cluster on one machine:
#   export CLUSTER_SECRET=$(openssl rand -hex 32); docker compose up --build
# Point clients at it:
#   export MESI_CACHE_URL=http://127.0.0.1:8000,http://127.0.0.1:8001,http://127.0.0.1:8002
#
# The ports are published on loopback only, and clients need no token. Replace --insecure with
# --tokens_file before you publish them on another address.
#
# The nodes share one network namespace, as in a pod, so 127.0.0.1:800x is the same node inside the
# containers and on the host. Addresses in responses and redirects therefore work for clients too.
name: mesi-cache
x-node: &node
  build:
    context: ..
    dockerfile: deploy/Containerfile
  image: mesi-cache
  network_mode: service:network
  environment:
    CLUSTER_SECRET: "${CLUSTER_SECRET:?set CLUSTER_SECRET to a long random string}"
  restart: on-failure:5
services:
  network:
    image: docker.io/library/python:3.13-slim
    init: true
    command: [sleep, infinity]
    ports: ["127.0.0.1:8000-8002:8000-8002"]
    restart: on-failure:5
  nodea:
    <<: *node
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
