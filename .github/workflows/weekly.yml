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
    timeout-minutes: 240
    env:
      RAYLM_TEST_REQUIRE_VLLM: "1"
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: make setup-dev
      - name: Run the suite as root, which the multi-host tests need
        run: sudo --preserve-env --set-home env RAYLM_TEST_REQUIRE_HOSTS=1 "LD_LIBRARY_PATH=$LD_LIBRARY_PATH" make test-slow

  newest-python:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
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
    timeout-minutes: 120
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

  image:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: docker build --file cluster/image/Dockerfile --tag raylm .
      - name: Train, compare and serve in the image
        run: >-
          docker run --rm --shm-size=5g --volume "$PWD/examples:/examples:ro" raylm
          python /examples/quickstart.py

  # Without the lock files, so pip takes the newest version of everything, as it does for users.
  pip-install:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - name: Make room for PyTorch's CUDA libraries
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      - run: pip install --no-cache-dir .
      - name: Train, compare and chat outside the clone
        working-directory: ${{ runner.temp }}
        run: |
          python "$GITHUB_WORKSPACE/examples/quickstart.py"
          raylm chat runs/quickstart "What is your name?"
