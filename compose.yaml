# All four clusters on one machine, for development: docker compose up --wait
# See deploy/containers.md. Only the store requires a token, so keep the ports on 127.0.0.1.
name: distributed-systems

x-node: &node
  # One service builds each image, because parallel builds of one tag conflict.
  pull_policy: never
  restart: on-failure:5
  healthcheck: &healthcheck
    # Twelve containers repeat this check, and `status` would need several times as much CPU time.
    test: >-
      python -c "import http.client as h; c = h.HTTPConnection('127.0.0.1:8000');
      c.request('GET', '/readyz'); r = c.getresponse(); assert r.status == 200, r.read()"
    interval: 10s
    start_period: 2m

x-lock: &lock
  <<: *node
  image: lock-manager:dev
  environment:
    LOCK_MANAGER_ADDR: 0.0.0.0:8000
    LOCK_MANAGER_PEERS: lock1:8000,lock2:8000,lock3:8000
    LOCK_MANAGER_BEHIND_NAT: "yes"
    LOCK_MANAGER_INSECURE: "yes"

x-queue: &queue
  <<: *node
  image: message-queue:dev
  environment:
    MESSAGE_QUEUE_ADDR: 0.0.0.0:8000
    MESSAGE_QUEUE_PEERS: queue1:8000,queue2:8000,queue3:8000
    MESSAGE_QUEUE_BEHIND_NAT: "yes"
    MESSAGE_QUEUE_INSECURE: "yes"

x-cache: &cache
  <<: *node
  image: mesi-cache:dev
  environment:
    MESI_CACHE_ADDR: 0.0.0.0:8000
    MESI_CACHE_PEERS: cache1:8000,cache2:8000,cache3:8000
    MESI_CACHE_BEHIND_NAT: "yes"
    MESI_CACHE_INSECURE: "yes"

x-store: &store
  <<: *node
  image: secure-store:dev
  healthcheck:
    <<: *healthcheck
    test: >-
      SSL_CERT_FILE=/secrets/server.crt
      python -c "import http.client as h; c = h.HTTPSConnection('127.0.0.1:8000');
      c.request('GET', '/readyz'); r = c.getresponse(); assert r.status == 200, r.read()"
  depends_on:
    store-setup: {condition: service_completed_successfully}
  environment:
    SECURE_STORE_NODE_ADDR: 0.0.0.0:8000
    SECURE_STORE_NODE_PEERS: store1:8000,store2:8000
    SECURE_STORE_NODE_BEHIND_NAT: "yes"
    SECURE_STORE_NODE_WITNESS: https://witness:8000
    SECURE_STORE_NODE_TLS_CERT: /secrets/server.crt
    SECURE_STORE_NODE_TLS_KEY: /secrets/server.key
    SECURE_STORE_NODE_TOKENS_FILE: /secrets/tokens.json

services:
  lock1:
    <<: *lock
    build: {context: distributed-lock-py, dockerfile: deploy/Containerfile}
    command: [serve, --id=lock1, "--advertise_addr=lock1:8000"]
    ports: ["127.0.0.1:8000:8000"]
    volumes: ["lock1:/data"]
  lock2:
    <<: *lock
    command: [serve, --id=lock2, "--advertise_addr=lock2:8000"]
    ports: ["127.0.0.1:8001:8000"]
    volumes: ["lock2:/data"]
  lock3:
    <<: *lock
    command: [serve, --id=lock3, "--advertise_addr=lock3:8000"]
    ports: ["127.0.0.1:8002:8000"]
    volumes: ["lock3:/data"]

  queue1:
    <<: *queue
    build: {context: queue-py, dockerfile: deploy/Containerfile}
    command: [serve, --id=queue1, "--advertise_addr=queue1:8000"]
    ports: ["127.0.0.1:8100:8000"]
    volumes: ["queue1:/data"]
  queue2:
    <<: *queue
    command: [serve, --id=queue2, "--advertise_addr=queue2:8000"]
    ports: ["127.0.0.1:8101:8000"]
    volumes: ["queue2:/data"]
  queue3:
    <<: *queue
    command: [serve, --id=queue3, "--advertise_addr=queue3:8000"]
    ports: ["127.0.0.1:8102:8000"]
    volumes: ["queue3:/data"]

  cache1:
    <<: *cache
    build: {context: cache-py, dockerfile: deploy/Containerfile}
    command: [serve, --id=cache1, "--advertise_addr=cache1:8000"]
    ports: ["127.0.0.1:8200:8000"]
    volumes: ["cache1:/data"]
  cache2:
    <<: *cache
    command: [serve, --id=cache2, "--advertise_addr=cache2:8000"]
    ports: ["127.0.0.1:8201:8000"]
    volumes: ["cache2:/data"]
  cache3:
    <<: *cache
    command: [serve, --id=cache3, "--advertise_addr=cache3:8000"]
    ports: ["127.0.0.1:8202:8000"]
    volumes: ["cache3:/data"]

  # Generates the certificate, the master keys and the admin token at the first start, and exits.
  store-setup:
    image: secure-store:dev
    pull_policy: never
    build: {context: secure-app-py, dockerfile: deploy/Containerfile}
    entrypoint: [python, -m, secure_store.cli.dev_credentials]
    command: [/secrets, /client, store1, store2]
    network_mode: none
    tmpfs: [/data]  # The image would otherwise leave an anonymous volume behind.
    volumes: ["store-secrets:/secrets", "store-client:/client"]
  store1:
    <<: *store
    command:
      [serve, --id=store1, "--advertise_addr=store1:8000", --master_key_file=/secrets/store1.key]
    ports: ["127.0.0.1:8300:8000"]
    volumes: ["store1:/data", "store-secrets:/secrets:ro", "store-client:/client:ro"]
  store2:
    <<: *store
    command:
      [serve, --id=store2, "--advertise_addr=store2:8000", --master_key_file=/secrets/store2.key]
    ports: ["127.0.0.1:8301:8000"]
    volumes: ["store2:/data", "store-secrets:/secrets:ro", "store-client:/client:ro"]
  witness:
    <<: *store
    command: [witness]
    environment:
      SECURE_STORE_WITNESS_ADDR: 0.0.0.0:8000
      SECURE_STORE_WITNESS_TLS_CERT: /secrets/server.crt
      SECURE_STORE_WITNESS_TLS_KEY: /secrets/server.key
    volumes: ["witness:/data", "store-secrets:/secrets:ro"]

  # Prometheus and Grafana run as their own users, and read their configuration from deploy/. If the
  # repository was cloned with a umask such as 077, run `chmod -R a+rX deploy` first.
  prometheus:
    profiles: [monitoring]
    image: docker.io/prom/prometheus:v3.5.0
    depends_on:
      store-setup: {condition: service_completed_successfully}
    ports: ["127.0.0.1:9090:9090"]
    volumes:
      - prometheus:/prometheus
      - store-client:/client:ro
      - ./deploy/compose/prometheus.yml:/etc/prometheus/prometheus.yml:ro,z
      - ./deploy/alerts.yml:/etc/prometheus/alerts.yml:ro,z
  grafana:
    profiles: [monitoring]
    image: docker.io/grafana/grafana:12.1.0
    environment:
      # Visitors can view the dashboard. The default administrator cannot log in.
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_BASIC_ENABLED: "false"
      GF_AUTH_DISABLE_LOGIN_FORM: "true"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/dashboards/dashboard.json
      # Each of these features contacts a server on the internet.
      GF_ANALYTICS_CHECK_FOR_PLUGIN_UPDATES: "false"
      GF_ANALYTICS_CHECK_FOR_UPDATES: "false"
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_NEWS_NEWS_FEED_ENABLED: "false"
      GF_PLUGINS_PREINSTALL_DISABLED: "true"
      GF_PLUGINS_PUBLIC_KEY_RETRIEVAL_DISABLED: "true"
      GF_SECURITY_DISABLE_GRAVATAR: "true"
    ports: ["127.0.0.1:3000:3000"]
    volumes:
      - ./deploy/compose/datasources.yml:/etc/grafana/provisioning/datasources/default.yml:ro,z
      - ./deploy/compose/dashboards.yml:/etc/grafana/provisioning/dashboards/default.yml:ro,z
      - ./deploy/dashboard.json:/etc/grafana/dashboards/dashboard.json:ro,z

volumes:
  lock1:
  lock2:
  lock3:
  queue1:
  queue2:
  queue3:
  cache1:
  cache2:
  cache3:
  store1:
  store2:
  witness:
  store-secrets:
  store-client:
  prometheus:
