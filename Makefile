# Needs CPython 3.11, make and g++. Works with and without a GPU.
PYTHON ?= python3.11
VENV := .venv
BIN := $(VENV)/bin
DEVICE := $(if $(shell command -v nvidia-smi),gpu,cpu)
LOCK := requirements/$(DEVICE).lock
DOWNLOAD := $(if $(filter gpu,$(DEVICE)),4.5,1.4) GB
UV := uv==0.13.9
STAMP := $(VENV)/.ready
TORCH_INDEX ?= https://download.pytorch.org/whl/cpu
# Tests start Python hundreds of times, and each start would compile raylm again if it could not write bytecode.
PYTEST := env -u PYTHONDONTWRITEBYTECODE $(BIN)/python -m pytest
PARALLEL := -n 2 --dist loadgroup --no-loadscope-reorder --max-worker-restart=0

.PHONY: setup quickstart test test-integration test-slow test-gpu lint bench bench-gpu lock clean

setup: $(STAMP)

# The CPU build of PyTorch is installed separately, because only it needs the extra index. uv installs the other packages
# in seconds, without the overrides in pyproject.toml, which would replace versions of the lock file. It does not read
# pip's configuration, so if it fails, pip installs them in minutes. DeepSpeed is last, because its source package needs
# PyTorch for the installation. Nothing is compiled, so it need not look for nvcc.
$(STAMP): $(LOCK) pyproject.toml
	@if [ $(DEVICE) = gpu ]; then \
		driver=$$(nvidia-smi --query-gpu=driver_version --format=csv,noheader | head -n 1); \
		[ "$${driver%%.*}" -ge 580 ] || { echo "CUDA 13 needs an NVIDIA driver from version 580 on. This machine has" \
			"$$driver. Update it, or install the packages for CPUs: make setup DEVICE=cpu"; exit 1; }; fi
	@echo "Installing PyTorch (step 1 of 3). All steps together download about $(DOWNLOAD)."
	@$(PYTHON) -m venv $(VENV)
	@for torch in $$(grep '^torch==.*+cpu' $(LOCK)); do \
		$(BIN)/pip install --disable-pip-version-check --no-deps --retries 1 \
			--extra-index-url $(TORCH_INDEX) "$$torch"; done
	@echo "Installing Ray, vLLM and all other packages (step 2 of 3)"
	@$(BIN)/pip install --quiet --disable-pip-version-check $(UV)
	@grep -v '^deepspeed==' $(LOCK) > $(VENV)/wheels.txt
	@$(BIN)/uv pip install --no-config --compile-bytecode --python $(BIN)/python --no-deps -r $(VENV)/wheels.txt || \
		$(BIN)/pip install --quiet --disable-pip-version-check --no-deps -r $(VENV)/wheels.txt
	@echo "Installing DeepSpeed and raylm (step 3 of 3)"
	@DS_IGNORE_CUDA_DETECTION=1 $(BIN)/pip install --quiet --disable-pip-version-check --no-deps --no-build-isolation \
		"$$(grep '^deepspeed==' $(LOCK))"
	@$(BIN)/pip install --quiet --disable-pip-version-check --no-deps --editable .
	@touch $(STAMP)
	@echo "raylm is installed. To use its commands in this shell: source $(VENV)/bin/activate"

quickstart: setup
	@$(BIN)/python examples/quickstart.py

test: setup
	$(PYTEST) --suite fast $(PARALLEL) $(ARGS)

test-integration: setup
	$(PYTEST) --suite integration $(PARALLEL) $(ARGS)

# `make test-slow ARGS=--resume` continues with the tests that have not passed.
test-slow: setup
	$(PYTEST) --suite slow $(PARALLEL) --record=.pytest_cache/slow-passed.txt $(ARGS)

test-gpu: setup
	$(PYTEST) --suite gpu tests/gpu $(ARGS)

lint: setup
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/python -m tests.import_cycles
	$(BIN)/mypy

bench: setup
	$(BIN)/python benchmarks/measure.py $(ARGS)

bench-gpu: setup
	$(BIN)/python benchmarks/gpu/targets.py $(ARGS); status=$$?; $(BIN)/python benchmarks/gpu/first.py $(ARGS) && exit $$status

# Updates the lock files from pyproject.toml. Needs uv. UV_FIND_LINKS can name a folder with the CPU build of PyTorch.
# The second command prefers the versions of the first, and keeps torchvision, which works next to PyTorch for CUDA.
lock:
	uv pip compile pyproject.toml --extra cpu --extra dev --python-version 3.11 --no-header --no-annotate \
		--output-file requirements/cpu.lock
	grep -v '^torch==' requirements/cpu.lock > requirements/gpu.lock
	sed -n '/^override-dependencies/,/^]/s/^    "\(.*\)",$$/\1/p' pyproject.toml | grep -v '^torch' | \
		uv pip compile pyproject.toml --extra gpu --extra dev --python-version 3.11 --no-header --no-annotate \
		--no-config --override /dev/stdin --no-build-isolation-package deepspeed \
		--python-platform x86_64-manylinux_2_28 --output-file requirements/gpu.lock

clean:
	rm -rf $(VENV) runs .pytest_cache .ruff_cache .mypy_cache
