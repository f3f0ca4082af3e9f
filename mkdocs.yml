# The documentation site. `make docs` builds it into .run/site.
site_name: Four distributed systems
docs_dir: docs/site/static
site_dir: .run/site
use_directory_urls: false
hooks:
  - docs/site/hooks.py
extra_css:
  - site.css
extra:
  polyfills:
    - assets/iframe-worker.js # See docs/site/javascript.py.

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
  - offline # Lets the search work on a page that is opened from disk.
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
      - Contents: docs/README.md
      - Run on one machine: docs/running.md
      - Lock manager: distributed-lock-py/README.md
      - Queue: queue-py/README.md
      - Cache: cache-py/README.md
      - Secure store: secure-app-py/README.md
      - Bahasa Indonesia: README.id.md
  - Using:
      - All services:
          - Python clients: docs/clients.md
          - Commands and HTTP: docs/http.md
          - Recipes: recipes/README.md
      - Lock manager:
          - Python: distributed-lock-py/docs/python.md
          - HTTP and command: distributed-lock-py/docs/http.md
          - Guarantees: distributed-lock-py/docs/guarantees.md
      - Queue:
          - Python: queue-py/docs/python.md
          - HTTP and commands: queue-py/docs/http.md
          - Coming from SQS: queue-py/docs/coming-from-sqs.md
          - Guarantees: queue-py/docs/guarantees.md
      - Cache:
          - Python: cache-py/docs/python.md
          - HTTP, commands and storage: cache-py/docs/http.md
          - Django and Flask: cache-py/docs/web-frameworks.md
          - Guarantees: cache-py/docs/guarantees.md
      - Secure store:
          - Python: secure-app-py/docs/python.md
          - Commands and HTTP: secure-app-py/docs/http.md
          - Tokens and policies: secure-app-py/docs/tokens.md
          - CI jobs and pods: secure-app-py/docs/jwt.md
          - Coming from Vault: secure-app-py/docs/coming-from-vault.md
          - Guarantees: secure-app-py/docs/guarantees.md
  - Operating:
      - Deploy:
          - Machines, TLS and tokens: deploy/machines.md
          - Containers: deploy/containers.md
          - Kubernetes: deploy/kubernetes.md
          - Proxies: deploy/proxies.md
          - Sizing: docs/sizing.md
      - Monitor:
          - Health, metrics and logs: deploy/monitoring.md
          - Errors and alerts: deploy/runbook.md
      - Maintain:
          - Restart and upgrade: docs/upgrading.md
          - Back up and restore: docs/backups.md
          - Add, remove or replace a node: docs/members.md
          - A lock manager with two ports: distributed-lock-py/docs/two-ports.md
          - The store's failover, keys and audit log: secure-app-py/docs/operating.md
      - Recover:
          - Lost disks, damage and clocks: docs/data-directories.md
          - Slow or full disk: docs/disks.md
          - Fault model: docs/fault-model.md
  - Reference:
      - Limits: docs/limits.md
      - Clients: docs/client-reference.md
      - Nodes: docs/node-reference.md
      - Lock manager:
          - Python API: reference/lock/python.md
          - HTTP API: reference/lock/http.md
          - Flags and subcommands: reference/lock/command.md
          - Metrics: reference/lock/metrics.md
      - Queue:
          - Python API: reference/queue/python.md
          - HTTP API: reference/queue/http.md
          - Flags and subcommands: reference/queue/command.md
          - Metrics: reference/queue/metrics.md
          - Detailed rules: queue-py/docs/reference.md
      - Cache:
          - Python API: reference/cache/python.md
          - HTTP API: reference/cache/http.md
          - Flags and subcommands: reference/cache/command.md
          - Metrics: reference/cache/metrics.md
          - Detailed rules: cache-py/docs/reference.md
      - Secure store:
          - Python API: reference/secure/python.md
          - HTTP API: reference/secure/http.md
          - Flags and subcommands: reference/secure/command.md
          - Metrics: reference/secure/metrics.md
          - Vault's API: secure-app-py/docs/vault-reference.md
      - pytest fixtures: reference/fixtures.md
      - Glossary: docs/glossary.md
      - Changelog: CHANGELOG.md
      - Security policy: SECURITY.md
  - Course:
      - The tour: docs/tour.md
      - Tur (Bahasa Indonesia): docs/tour.id.md
      - Classroom tools: docs/classroom.md
      - Stories: stories/index.md
      - Labs:
          - docs/labs.md
          - "Lab 1: Election": testkit/labs/handouts/election.md
          - "Lab 2: Replication": testkit/labs/handouts/replication.md
          - "Lab 3: Deadlocks": testkit/labs/handouts/deadlock.md
          - "Lab 4: Ring and quorums": testkit/labs/handouts/ring.md
          - "Lab 5: MESI": testkit/labs/handouts/mesi.md
          - "Lab 6: Access": testkit/labs/handouts/access.md
  - Evidence:
      - Speed: docs/speed.md
      - Measured outages: docs/outages.md
      - What has been tested: docs/tested.md
      - ASVS checklist: secure-app-py/docs/asvs.md
  - Development:
      - Contributing: CONTRIBUTING.md
      - Architecture: docs/architecture.md
      - Lock manager: distributed-lock-py/DESIGN.md
      - Queue: queue-py/DESIGN.md
      - Cache: cache-py/DESIGN.md
      - Secure store: secure-app-py/DESIGN.md
      - Shared code: nodekit/README.md
      - Test tools: testkit/README.md
      - Rehearsing production: testkit/rehearsal/README.md

# Notes for contributors, which other pages link to.
not_in_nav: |
  tests/
