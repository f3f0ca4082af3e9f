# These hooks run the same make targets as CI, and download no hook repositories.
# Enable them with `pre-commit install -t pre-commit -t pre-push`, or run `make check` by hand.
repos:
  - repo: local
    hooks:
      - id: nodekit
        name: update the copies of nodekit (make nodekit)
        entry: make nodekit
        language: system
        pass_filenames: false
        always_run: true # A filter by file name would miss a deleted file.
      - id: style
        name: ruff, rules and formatting (make style)
        entry: make style
        language: system
        pass_filenames: false
      - id: types
        name: mypy --strict (make types)
        entry: make types
        language: system
        pass_filenames: false
        files: '(\.py|requirements\.txt|pyproject\.toml)$'
      - id: layers
        name: import-linter (make layers)
        entry: make layers
        language: system
        pass_filenames: false
        files: '(\.py|pyproject\.toml)$'
      - id: shell
        name: shellcheck (make shell)
        entry: make shell
        language: system
        pass_filenames: false
        files: '(\.sh|^\.ci/(run|release))$'
      - id: test
        name: quick tests (make test)
        entry: make test
        language: system
        pass_filenames: false
        stages: [pre-push]
