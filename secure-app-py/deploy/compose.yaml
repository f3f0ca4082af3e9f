# A pair of nodes on one machine, which rejects writes while either node is down. First install the
# command with `pip install ..`, and create the secrets in this directory:
#   mkdir -m 700 secrets && cd secrets
#   secure-store cert --host 127.0.0.1 --host nodea --host nodeb
#   secure-store key make nodeA.key
#   secure-store key make nodeB.key
#   secure-store token bootstrap tokens.json > admin.token
# Then:  export OWNER=$(id -u); docker compose up --build
# and:   secure-store get a/key --url https://127.0.0.1:8000,https://127.0.0.1:8001 --cert secrets/server.crt --token_file secrets/admin.token
# The nodes share one network namespace, because their volumes store the addresses 127.0.0.1:800x.
# Other containers of this project use nodea:8000, nodeb:8001.
name: secure-store
x-node: &node
  image: secure-store
  pull_policy: never  # The first node builds the image for all.
  network_mode: service:network
  user: "${OWNER:?set it to the user ID that owns the secrets directory: OWNER=$$(id -u)}"
  environment:
    SECURE_STORE_NODE_BEHIND_NAT: "yes"
  restart: on-failure:5
services:
  network:
    image: docker.io/library/python:3.15-slim
    init: true
    command: [sleep, infinity]
    networks:
      default:
        aliases: [nodea, nodeb]
    ports: ["127.0.0.1:8000-8001:8000-8001"]
    restart: on-failure:5
  nodea:
    <<: *node
    build: {context: .., dockerfile: deploy/Containerfile}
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
