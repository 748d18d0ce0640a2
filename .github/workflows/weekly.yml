# The checks that take too long for every push.
name: Weekly

on:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  slow:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    env:
      RAYLM_TEST_REQUIRE_VLLM: "1"
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: make test-slow

  newest-python:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    env:
      PYTHON: python3.13
      RAYLM_TEST_REQUIRE_VLLM: "1"
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
        with:
          python-version: "3.13"
      - run: make test test-integration SUITE='fast or lint'

  # Without the cache, because the GPU packages would push everything else out of it.
  newest-packages:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - name: Make room for the GPU packages
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      - run: make test-newest
