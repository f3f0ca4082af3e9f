# A pair of nodes on one machine. First, here, what only you may have (secure-store is installed by `pip install ..`):
#   mkdir -m 700 secrets && cd secrets
#   secure-store cert --host 127.0.0.1
#   secure-store key make nodeA.key
#   secure-store key make nodeB.key
#   secure-store token bootstrap tokens.json > admin.token
# Then:  export OWNER=$(id -u); docker compose up --build
# and:   secure-store get a/key --url https://127.0.0.1:8000,https://127.0.0.1:8001 --cert secrets/server.crt --token_file secrets/admin.token
# The nodes share one network, as in a pod, so 127.0.0.1:800x is the same node inside and on this
# machine: redirects and every address in an answer work for clients, too.
name: secure-store
x-node: &node
  build:
    context: ..
    dockerfile: deploy/Containerfile
  image: secure-store
  network_mode: service:network
  user: "${OWNER:?the id of the user who owns the folder secrets: OWNER=$$(id -u)}"
  restart: on-failure:5
services:
  network:
    image: docker.io/library/python:3.13-slim
    init: true
    command: [sleep, infinity]
    ports: ["127.0.0.1:8000-8001:8000-8001"]
    restart: on-failure:5
  nodea:
    <<: *node
    command:
      - serve
      - --id=nodeA
      - --addr=0.0.0.0:8000
      - --advertise_url=https://127.0.0.1:8000
      - --replica=https://127.0.0.1:8001
      - --cert=/secrets/server.crt
      - --key=/secrets/server.key
      - --tokens_file=/secrets/tokens.json
      - --master_key_file=/secrets/nodeA.key
    healthcheck:
      test: [CMD, secure-store, status, "--url=https://127.0.0.1:8000"]
    volumes: ["nodea:/data", "./secrets:/secrets:ro"]
  nodeb:
    <<: *node
    command:
      - serve
      - --id=nodeB
      - --addr=0.0.0.0:8001
      - --advertise_url=https://127.0.0.1:8001
      - --primary=https://127.0.0.1:8000
      - --cert=/secrets/server.crt
      - --key=/secrets/server.key
      - --tokens_file=/secrets/tokens.json
      - --master_key_file=/secrets/nodeB.key
    healthcheck:
      test: [CMD, secure-store, status, "--url=https://127.0.0.1:8001"]
    volumes: ["nodeb:/data", "./secrets:/secrets:ro"]
volumes:
  nodea:
  nodeb:
