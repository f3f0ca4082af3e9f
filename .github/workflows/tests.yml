# Runs the repository's own scripts on hosted machines.
# This workflow passes `make workflows`, but it has never run on GitHub.
name: Tests

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *" # The release run, every night.
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  quick:
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-latest, macos-latest, windows-latest]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0 # Some tests run earlier releases.
          persist-credentials: false
      - uses: actions/setup-python@v6
        id: python
        with:
          python-version-file: .python-version
      - name: Run the walkthrough and the quick tests in bash
        if: runner.os != 'Windows'
        env:
          PYTHON: ${{ steps.python.outputs.python-path }}
        run: |
          ./scripts/start.sh all
          ./scripts/demo.sh all
          ./scripts/stop.sh all
          ./scripts/test.sh .
      - name: Run the walkthrough and the quick tests in Windows PowerShell 5.1
        if: runner.os == 'Windows'
        shell: powershell
        env:
          PYTHON: ${{ steps.python.outputs.python-path }}
        run: |
          foreach ($name in 'start', 'demo', 'stop') {
              & ".\scripts\$name.ps1" all
              if ($LASTEXITCODE) { exit $LASTEXITCODE }
          }
          .\scripts\test.ps1 .

  # The gate for each change, and the release run on the schedule or on request.
  pipeline:
    runs-on: ubuntu-latest
    timeout-minutes: ${{ contains(fromJSON('["push", "pull_request"]'), github.event_name) && 30 || 240 }}
    container:
      image: python:3.15-bookworm
      # The fault tests create network namespaces and mount small file systems.
      options: --init --privileged
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-node@v6
        with:
          node-version-file: .node-version
      - name: Trust the checkout, which belongs to the runner's account
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - if: github.event_name == 'push' || github.event_name == 'pull_request'
        env:
          CI_BASE: ${{ github.event.pull_request.base.sha }} # Empty for a push.
        run: .ci/run
      - if: github.event_name == 'schedule'
        # Two days, so that a delayed or canceled run leaves no change unchecked.
        run: CI_BASE=$(git rev-list -1 --first-parent --before=2.days.ago HEAD) .ci/release
      - if: github.event_name == 'workflow_dispatch'
        run: .ci/release

  # The runner's image includes Docker, kind, kubectl and Helm.
  kind:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: ./scripts/test.sh --full deploy/tests/test_chart.py
      - if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
        run: ./scripts/test.sh --full -x deploy/tests/test_kubernetes.py
        env:
          KUBERNETES_TESTS: kind
