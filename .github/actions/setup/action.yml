name: Set up Python
description: Installs Python, and caches the packages that pip and uv download.

inputs:
  python-version:
    description: The Python version to install.
    default: "3.11"

runs:
  using: composite
  steps:
    - uses: actions/setup-python@v6
      with:
        python-version: ${{ inputs.python-version }}
    - uses: actions/cache@v5
      with:
        path: |
          ~/.cache/pip
          ~/.cache/uv
        key: packages-${{ runner.os }}-${{ inputs.python-version }}-${{ hashFiles('requirements/*.lock') }}
