# The documentation site. `make docs` builds it into .run/site.
site_name: Four distributed systems
docs_dir: docs/site/static
site_dir: .run/site
use_directory_urls: false
hooks:
  - docs/site/hooks.py
extra_css:
  - site.css

theme:
  name: material
  font: false # Web fonts would need network access.
  features:
    - content.code.copy
    - navigation.indexes
    - navigation.tabs
    - search.highlight
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
    - media: "(prefers-color-scheme: dark)"
      scheme: slate

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

markdown_extensions:
  - attr_list
  - sane_lists # Keeps the numbers of steps that code blocks separate.
  - tables
  - pymdownx.highlight
  - pymdownx.magiclink
  - pymdownx.superfences:
      custom_fences:
        - name: mermaid
          class: mermaid
          format: !!python/name:pymdownx.superfences.fence_code_format
  - toc:
      permalink: true
      # The same anchors as on GitHub.
      slugify: !!python/object/apply:pymdownx.slugs.slugify { kwds: { case: lower } }

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [., distributed-lock-py/src, queue-py, cache-py, secure-app-py]
          options:
            heading_level: 3
            inherited_members: true
            filters: ["!^_", "^__init__$"]
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            show_bases: true
            show_root_full_path: false
            show_root_heading: true
            show_signature_annotations: true
            show_source: false

nav:
  - Getting started:
      - README.md
      - Running the clusters: docs/running.md
      - Platforms: docs/platforms.md
      - Windows: docs/windows.md
      - Lock manager: distributed-lock-py/README.md
      - Queue: queue-py/README.md
      - Cache: cache-py/README.md
      - Secure store: secure-app-py/README.md
      - The tour: LEARN.md
      - Classroom tools: docs/classroom.md
      - Labs:
          - docs/labs.md
          - "Lab 1: Election": testkit/labs/handouts/election.md
          - "Lab 2: Replication": testkit/labs/handouts/replication.md
          - "Lab 3: Deadlocks": testkit/labs/handouts/deadlock.md
          - "Lab 4: Ring and quorums": testkit/labs/handouts/ring.md
          - "Lab 5: MESI": testkit/labs/handouts/mesi.md
          - "Lab 6: Access": testkit/labs/handouts/access.md
      - Stories: stories/index.md
      - Bahasa Indonesia:
          - Ikhtisar: README.id.md
          - Tur: LEARN.id.md
  - Contents: docs/README.md
  - Using:
      - All services:
          - Python clients: docs/clients.md
          - Client failover: docs/client-failover.md
          - Tasks, threads and forks: docs/client-concurrency.md
          - Commands: docs/commands.md
          - HTTP conventions: docs/http.md
          - Recipes: recipes/README.md
          - Testing your program: testkit/README.md
      - Lock manager:
          - Python: distributed-lock-py/docs/python.md
          - Owners and handovers: distributed-lock-py/docs/owners.md
          - Command: distributed-lock-py/docs/command.md
          - HTTP: distributed-lock-py/docs/http.md
      - Queue:
          - Python: queue-py/docs/python.md
          - HTTP: queue-py/docs/http.md
          - Managing queues: queue-py/docs/queues.md
          - Topics: queue-py/docs/topics.md
          - Coming from SQS: queue-py/docs/coming-from-sqs.md
      - Cache:
          - Python: cache-py/docs/python.md
          - Near cache: cache-py/docs/near-cache.md
          - Django and Flask: cache-py/docs/web-frameworks.md
          - HTTP: cache-py/docs/http.md
      - Secure store:
          - Python: secure-app-py/docs/python.md
          - Command: secure-app-py/docs/command.md
          - Tokens and login: secure-app-py/docs/tokens.md
          - CI jobs and pods: secure-app-py/docs/jwt.md
          - Policies: secure-app-py/docs/policies.md
          - HTTP: secure-app-py/docs/http.md
          - Coming from Vault: secure-app-py/docs/coming-from-vault.md
  - Operating:
      - Set up:
          - Three machines: deploy/machines.md
          - Containers: deploy/containers.md
          - Kubernetes: deploy/kubernetes.md
          - TLS: deploy/tls.md
          - Tokens: deploy/tokens.md
          - Proxies: deploy/proxies.md
      - Monitor:
          - Health, metrics and logs: deploy/monitoring.md
          - Dashboards: docs/dashboards.md
      - Maintain:
          - Restart: docs/restarting.md
          - Upgrade: docs/upgrading.md
          - Back up and restore: docs/backups.md
          - Add, remove or replace a node: docs/members.md
          - Addresses: docs/addresses.md
      - Diagnose:
          - Runbook: deploy/runbook.md
          - Troubleshooting: docs/troubleshooting.md
      - Recover:
          - Slow or full disk: docs/disks.md
          - Data directories: docs/data-directories.md
          - Lost majority: docs/lost-majority.md
          - Clocks: docs/clocks.md
      - Lock manager: distributed-lock-py/docs/operating.md
      - Queue:
          - Differences: queue-py/docs/operating.md
          - Backups: queue-py/docs/backup.md
      - Cache:
          - Differences: cache-py/docs/operating.md
          - Backing stores: cache-py/docs/stores.md
      - Secure store:
          - Differences: secure-app-py/docs/operating.md
          - Failover: secure-app-py/docs/failover.md
          - Keys and certificates: secure-app-py/docs/keys.md
          - Audit log: secure-app-py/docs/audit.md
          - Production checklist: secure-app-py/docs/checklist.md
  - Reference:
      - Fault model: docs/fault-model.md
      - Lock manager:
          - Guarantees: distributed-lock-py/docs/guarantees.md
          - Python API: reference/lock/python.md
          - HTTP API: reference/lock/http.md
          - Flags and subcommands: reference/lock/command.md
          - Metrics: reference/lock/metrics.md
      - Queue:
          - Guarantees: queue-py/docs/guarantees.md
          - Python API: reference/queue/python.md
          - HTTP API: reference/queue/http.md
          - Flags and subcommands: reference/queue/command.md
          - Metrics: reference/queue/metrics.md
      - Cache:
          - Guarantees: cache-py/docs/guarantees.md
          - Python API: reference/cache/python.md
          - HTTP API: reference/cache/http.md
          - Flags and subcommands: reference/cache/command.md
          - Metrics: reference/cache/metrics.md
      - Secure store:
          - Guarantees: secure-app-py/docs/guarantees.md
          - Python API: reference/secure/python.md
          - HTTP API: reference/secure/http.md
          - Flags and subcommands: reference/secure/command.md
          - Metrics: reference/secure/metrics.md
          - ASVS checklist: secure-app-py/docs/asvs.md
      - Speed: docs/speed.md
      - Measured outages: docs/outages.md
      - Sizing: docs/sizing.md
      - pytest fixtures: reference/fixtures.md
      - Glossary: docs/glossary.md
      - Changelog: CHANGELOG.md
  - Design:
      - Architecture: docs/architecture.md
      - Lock manager: distributed-lock-py/DESIGN.md
      - Queue: queue-py/DESIGN.md
      - Cache: cache-py/DESIGN.md
      - Secure store: secure-app-py/DESIGN.md
      - Testing the cache: cache-py/docs/testing.md
      - Shared code: nodekit/README.md
      - Rehearsing production: testkit/rehearsal/README.md
      - Contributing: CONTRIBUTING.md
      - Security policy: SECURITY.md

# Notes for contributors, which other pages link to.
not_in_nav: |
  tests/
