# A three-node cluster on one machine.
# Start it:  export CLUSTER_SECRET=$(openssl rand -hex 32); docker compose up --build
# Configure clients:  export MESSAGE_QUEUE_URL=http://127.0.0.1:8000,http://127.0.0.1:8001,http://127.0.0.1:8002
#
# The ports are published on loopback only and need no token. Before you publish them on another
# address, replace --insecure with --tokens_file.
#
# The nodes share one network namespace, as in a pod. 127.0.0.1:800x is therefore the same node in
# the containers and on the host, so redirects and addresses in responses also work for clients.
name: message-queue
x-node: &node
  build:
    context: ..
    dockerfile: deploy/Containerfile
  image: message-queue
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
  nodea:
    <<: *node
    command:
      - serve
      - --insecure
      - --id=nodeA
      - --addr=0.0.0.0:8000
      - --advertise_addr=127.0.0.1:8000
      - --peers=127.0.0.1:8000,127.0.0.1:8001,127.0.0.1:8002
    healthcheck:
      test: [CMD, message-queue, status, "--url=http://127.0.0.1:8000"]
    volumes: ["nodea:/data"]
  nodeb:
    <<: *node
    command:
      - serve
      - --insecure
      - --id=nodeB
      - --addr=0.0.0.0:8001
      - --advertise_addr=127.0.0.1:8001
      - --peers=127.0.0.1:8000,127.0.0.1:8001,127.0.0.1:8002
    healthcheck:
      test: [CMD, message-queue, status, "--url=http://127.0.0.1:8001"]
    volumes: ["nodeb:/data"]
  nodec:
    <<: *node
    command:
      - serve
      - --insecure
      - --id=nodeC
      - --addr=0.0.0.0:8002
      - --advertise_addr=127.0.0.1:8002
      - --peers=127.0.0.1:8000,127.0.0.1:8001,127.0.0.1:8002
    healthcheck:
      test: [CMD, message-queue, status, "--url=http://127.0.0.1:8002"]
    volumes: ["nodec:/data"]
volumes:
  nodea:
  nodeb:
  nodec:
