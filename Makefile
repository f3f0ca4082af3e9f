# Make targets for contributors. CI (.ci/) and pre-commit run the same targets.
# Set LINT_PYTHON=/path/to/python to use installed linters instead of creating .run/lint.

SHELL := /bin/bash
.DEFAULT_GOAL := help

SERVICES := distributed-lock-py queue-py cache-py secure-app-py
PACKAGES := nodekit lock_manager message_queue mesi_cache secure_store testkit
MAIN_DIRECTORIES := distributed-lock-py/src queue-py cache-py secure-app-py
PYTHON_PATH := .:scripts:distributed-lock-py/src:queue-py:cache-py:secure-app-py
REQUIREMENTS := $(SERVICES:%=%/requirements.txt) testkit/requirements.txt
FULL_REQUIREMENTS := $(REQUIREMENTS) testkit/requirements-full.txt

# $(call directories,NAME) accepts a service's short name or its directory. Without a name, it
# returns the directories of all services.
DIRECTORY_lock := distributed-lock-py
DIRECTORY_queue := queue-py
DIRECTORY_cache := cache-py
DIRECTORY_secure := secure-app-py
directories = $(if $(1),$(or $(DIRECTORY_$(1)),$(1)),$(SERVICES))

ifdef LINT_PYTHON
LINT := $(LINT_PYTHON)
LINT_READY :=
else
LINT := .run/lint/bin/python
LINT_READY := lint-environment
endif
LINT_ABSOLUTE = $(if $(filter /%,$(LINT)),$(LINT),"$(CURDIR)/$(LINT)")
MYPY = $(LINT_ABSOLUTE) -m mypy --config-file "$(CURDIR)/pyproject.toml" --cache-dir "$(CURDIR)/.mypy_cache"

# The words after `make exercise`, `make lab` and `make story` are arguments, not further targets.
ARGUMENTS :=
ifneq (,$(filter exercise lab story,$(firstword $(MAKECMDGOALS))))
ARGUMENTS := $(wordlist 2,9,$(MAKECMDGOALS))
.PHONY: $(ARGUMENTS)
$(ARGUMENTS): ; @:
endif

.PHONY: help lint-environment environment full-environment nodekit style format types layers \
	bandit security pins wheels shell workflows docs test coverage sim fuzz mutations exercise story bench bench-environment figures \
	windows start stop demo pictures playground lab check

help: ## Show this list.
	@awk -F ':.*## ' '/^[a-z]+:.*## /{printf "  make %-10s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

lint-environment:
	@set -euo pipefail; . scripts/lib.sh; prepare .run/lint $(FULL_REQUIREMENTS) .ci/requirements.txt docs/site/requirements.txt

environment:
	@set -euo pipefail; . scripts/lib.sh; prepare .venv $(REQUIREMENTS)

full-environment:
	@set -euo pipefail; . scripts/lib.sh; prepare .venv $(FULL_REQUIREMENTS)

nodekit: ## Update the generated copies of nodekit/ after editing the original.
	@set -euo pipefail; . scripts/lib.sh; helper vendor_nodekit.py

style: $(LINT_READY) ## Check lint rules, docstrings and formatting with ruff.
	$(LINT) -m ruff check .
	$(LINT) -m ruff format --check .

format: $(LINT_READY) ## Apply ruff's automatic fixes and format all code.
	$(LINT) -m ruff check --fix .
	$(LINT) -m ruff format .

types: $(LINT_READY) ## Type-check the packages, each main.py and the scripts with mypy --strict.
	$(MYPY) $(PACKAGES:%=-p %)
	set -e; for directory in $(MAIN_DIRECTORIES); do (cd $$directory && $(MYPY) main.py); done
	MYPYPATH=queue-py/tests $(MYPY) */tests/*_support/*invariants.py queue-py/tests/queue_support/typed_worker.py
	cd scripts && MYPYPATH=. $(MYPY) *.py
	MYPYPATH=recipes/shop $(MYPY) recipes/shop/*.py
	MYPYPATH=docs/site $(MYPY) docs/site/*.py

layers: $(LINT_READY) ## Check the import rules: layers, pure cores and independent services.
	PYTHONPATH=$(PYTHON_PATH) $(LINT) -c 'from importlinter.cli import lint_imports_command; lint_imports_command()'

bandit: $(LINT_READY) ## Check that each finding of bandit is justified.
	$(LINT) .ci/bandit_findings.py

security: bandit ## Run bandit and pip-audit.
	$(LINT) .ci/vulnerabilities.py

pins: ## Regenerate the pinned requirements: [ARGS="--upgrade"] [ARGS="--upgrade-package aiohttp"]
	@set -euo pipefail; . scripts/lib.sh; prepare .run/uv .ci/requirements-uv.txt
	.run/uv/bin/python .ci/pins.py .run/uv/bin/uv $(ARGS)

wheels: ## Check that all requirements have wheels for each supported platform.
	@set -euo pipefail; . scripts/lib.sh; prepare .run/uv .ci/requirements-uv.txt
	.run/uv/bin/python .ci/wheels.py .run/uv/bin/uv

shell: ## Check the shell scripts with shellcheck, which is installed from PyPI if it is missing.
	@set -euo pipefail; . scripts/lib.sh; command -v shellcheck >/dev/null || prepare .run/shellcheck scripts/shellcheck.txt
	PATH="$$PATH:.run/shellcheck/bin" shellcheck -x scripts/*.sh .ci/*.sh .ci/windows/*.sh .ci/run .ci/release nodekit/deployment/templates/*.sh deploy/tests/*.sh deploy/tests/*/*.sh

workflows: ## Check the GitHub Actions workflow. This needs actionlint.
	actionlint

docs: $(LINT_READY) ## Build the documentation site into .run/site. Any warning is an error.
	NO_MKDOCS_2_WARNING=1 $(LINT) -m mkdocs build --strict

test: ## Run the quick tests: [ARGS="--full"] [ARGS="queue-py -k recovery"]
	bash scripts/test.sh $(ARGS)

# Tracing slows all processes down, so the tests get longer timeouts.
coverage: export COVERAGE_FILE := $(CURDIR)/.run/coverage/data
coverage: full-environment ## Measure branch coverage, also in nodes and commands: [ARGS="--full queue-py"]
	rm -rf .run/coverage
	COVERAGE_PROCESS_START="$(CURDIR)/pyproject.toml" TEST_TIMEOUT_SCALE=3 bash scripts/test.sh --timeout=600 $(or $(ARGS),.)
	.venv/bin/python -m coverage combine --quiet
	.venv/bin/python -m coverage report
	.venv/bin/python -m coverage html

sim: environment ## Run a simulation: SERVICE=lock [SEED=42 to replay one run] [ARGS="--seeds 500"]
	.venv/bin/python -m testkit.sim $(or $(SERVICE),$(error set SERVICE to lock, queue, cache or secure)) $(if $(SEED),--seed $(SEED) --verbose) $(ARGS)

fuzz: ## Fuzz the network parsers with atheris: [TARGET=websocket] [DURATION_S=600] [ARGS=FILE to replay]
	set -e; for target in $(or $(TARGET),websocket multiplexing peers); do \
	  .ci/fuzz.sh $$target -max_total_time=$(or $(DURATION_S),600) $(ARGS); done

mutations: full-environment ## Check that the tests catch deliberate bugs: [SERVICE=lock] [ARGS="mutation-id"]
	set -e; for directory in $(call directories,$(SERVICE)) $(if $(SERVICE),,nodekit); do .venv/bin/python -m testkit.mutations $$directory $(ARGS); done

exercise: environment ## Find a deliberate bug: make exercise 7, then "7 check" or "7 solution"; make exercise sheet
	@.venv/bin/python -m testkit.exercise $(ARGUMENTS)

lab: ## Write part of a protocol: make lab 1, then "1 check"; for lecturers, "1 export" and "1 grade DIR=submissions"
	@bash scripts/lab.sh --called="make lab" $(ARGUMENTS) $(if $(filter grade,$(ARGUMENTS)),$(if $(DIR),"$$DIR"))

story: ## Replay a scenario step by step: make story figure-8 or FILE [HTML=page.html]; make story lists them.
	@set -euo pipefail; . scripts/lib.sh; prepare .venv "$${SERVICE_REQUIREMENTS[@]}"
	@.venv/bin/python -m testkit.story $(ARGUMENTS) $(if $(FILE),"$(FILE)") $(if $(HTML),--html "$(HTML)") $(ARGS)

playground: ## Drive the protocols by clicking in a browser: [PORT=8400]
	@bash scripts/playground.sh $(if $(PORT),--port "$(PORT)")

bench: environment ## Run the benchmarks: [SERVICE=queue] [SERVICE=wide] [ARGS=...]
	.venv/bin/python -m testkit.bench $(subst secure,store,$(SERVICE)) $(ARGS)

# A slow disk does not affect reads, so its table has only workloads that write.
SLOW_DISK_WORKLOADS := lock-1 lock-32 queue-cycle-1q cache-syncs store-set-1 store-set-32
BENCH_PYTHON ?= .run/bench/bin/python
UPDATE_FIGURES = $(BENCH_PYTHON) -m testkit.bench --update docs/speed.md

bench-environment:
	@set -euo pipefail; . scripts/lib.sh; prepare .run/bench $(REQUIREMENTS) testkit/bench/requirements.txt

figures: $(if $(filter .run/bench/%,$(BENCH_PYTHON)),bench-environment) ## Measure the comparisons of docs/speed.md again, in about 40 minutes.
	$(UPDATE_FIGURES) --seconds 2 $(ARGS)
	$(UPDATE_FIGURES) --seconds 2 --sync_delay_ms 2 $(ARGS) $(SLOW_DISK_WORKLOADS)
	$(UPDATE_FIGURES) --seconds 2 $(ARGS) worker
	$(UPDATE_FIGURES) --seconds 2 --sync_delay_ms 2 $(ARGS) worker
	$(BENCH_PYTHON) -m testkit.bench.chart

windows: ## Run all tests on Python for Windows under Wine: [ARGS="queue-py -k recovery"]
	.ci/windows/install.sh
	.ci/windows/run.py python scripts/environment.py .run/windows $(FULL_REQUIREMENTS)
	TEST_TIMEOUT_SCALE=6 .ci/windows/run.py .run/windows/Scripts/python.exe -m pytest -q --timeout=900 -o faulthandler_timeout=600 \
	  -p testkit.wine_wakeups --max-worker-restart=0 -n $(or $(TEST_WORKERS),2) --dist loadfile \
	  --ignore scripts/tests/test_versions.py $(ARGS)

start: ## Start all clusters, or one: [SERVICE=lock]
	bash scripts/start.sh $(SERVICE)

stop: ## Stop all clusters, or one: [SERVICE=lock]
	bash scripts/stop.sh $(SERVICE)

demo: ## Run the walkthrough: [SERVICE=lock]
	bash scripts/demo.sh $(SERVICE)

pictures: full-environment ## Take the screenshots for the manuals: [SERVICE=lock] [SERVICE=playground]
	.venv/bin/python -m testkit.pictures $(SERVICE)

# In `make exercise 7 check`, the word `check` is an argument and must not run anything.
check: $(if $(ARGUMENTS),,style types layers security shell test) ## Run the linters and the quick tests.
