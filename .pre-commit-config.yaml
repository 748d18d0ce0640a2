repos:
  - repo: https://github.com/astral-sh/ruff-pre-commit
    rev: v0.17.6 # the version in requirements/dev.lock, so the hooks and `make lint` agree
    hooks:
      - id: ruff-check
        args: [--fix]
      - id: ruff-format
        types_or: [python, pyi, jupyter, markdown]
