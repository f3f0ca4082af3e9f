# A pair of nodes on one machine. First install the command with `pip install ..`, and create the
# secrets in this directory:
#   mkdir -m 700 secrets && cd secrets
#   secure-store cert --host 127.0.0.1
#   secure-store key make nodeA.key
#   secure-store key make nodeB.key
#   secure-store token bootstrap tokens.json > admin.token
# Then:  export OWNER=$(id -u); docker compose up --build
# and:   secure-store get a/key --url https://127.0.0.1:8000,https://127.0.0.1:8001 --cert secrets/server.crt --token_file secrets/admin.token
# The nodes share one network namespace, as in a pod. 127.0.0.1:800x therefore means the same node
# in the containers and on the host, so the addresses in redirects also work for clients.
name: secure-store
x-node: &node
  build:
    context: ..
    dockerfile: deploy/Containerfile
  image: secure-store
  network_mode: service:network
  user: "${OWNER:?set it to the user ID that owns the secrets directory: OWNER=$$(id -u)}"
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
