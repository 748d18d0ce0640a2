# Needs make and a C++ compiler, and works with or without a GPU. docs/installation.md describes the variables that
# setup reads: PYTHON, DEVICE, TORCH_INDEX and VLLM.
# These two names are common in people's environments, so they count only on make's command line.
export DEVICE :=
export VLLM :=
export LOCKS := requirements
VENV := .venv
BIN := $(VENV)/bin
STAMP := $(VENV)/.ready
DEV_STAMP := $(VENV)/.ready-dev
SUFFIX_STAMP := $(VENV)/.ready-suffix
CUDA_VENV := .venv-cuda
NEWEST_VENV := .venv-newest
NEWEST_CUDA_VENV := .venv-newest-cuda
NEWEST := --no-print-directory LOCKS=requirements/newest
RAY_DIR := .venv-ray
RAY_VERSIONS := 2.58.0 2.61.0
DOCS_VENV := website/.venv
DOCS_STAMP := $(DOCS_VENV)/.ready
PIP_INSTALL := $(BIN)/pip install --quiet --disable-pip-version-check --no-deps
# Tests start Python hundreds of times, and each start would compile raylm again if it could not write bytecode.
PYTEST := env -u PYTHONDONTWRITEBYTECODE $(BIN)/python -m pytest
SUITE := fast
PARALLEL := -n 2 --dist loadgroup --no-loadscope-reorder --max-worker-restart=0

.PHONY: setup setup-dev setup-newest check-choices flash-attn suffix-decoding quickstart test test-integration test-slow \
	test-gpu test-cuda-build test-newest test-ray-versions test-runtime-env test-slurm lint docs bench bench-gpu lock clean

setup: $(STAMP)

setup-dev: $(DEV_STAMP)

# For models that the default packages don't know yet.
setup-newest:
	@$(MAKE) setup $(NEWEST) VENV=$(NEWEST_VENV)

check-choices:
	@VENV=$(VENV) sh requirements/install.sh check_choices

$(STAMP): $(LOCKS)/cpu.lock $(LOCKS)/gpu.lock $(wildcard $(LOCKS)/vllm-cpu.lock) pyproject.toml | check-choices
	@VENV=$(VENV) sh requirements/install.sh install_raylm
	@touch $@

$(DEV_STAMP): $(STAMP) $(LOCKS)/dev.lock
	@VENV=$(VENV) sh requirements/install.sh install_dev
	@touch $@

# PyTorch looks for ninja in PATH, and would compile one file at a time without it.
flash-attn: setup
	@grep -qs gpu $(VENV)/.device || { echo "flash-attn needs an NVIDIA GPU, but this installation is for CPUs."; exit 1; }
	PATH="$(abspath $(BIN)):$$PATH" MAX_JOBS=$${MAX_JOBS:-4} \
		$(BIN)/pip install --disable-pip-version-check --no-deps --no-build-isolation \
		$(shell grep -o 'flash-attn==[^"]*' pyproject.toml)

suffix-decoding: $(SUFFIX_STAMP)

$(SUFFIX_STAMP): $(STAMP)
	@VENV=$(VENV) sh requirements/install.sh install_suffix_decoding
	@touch $@

# By default, PyTorch's threads spin while they wait, which makes the comparison many times slower on a busy machine.
quickstart: setup
	@OMP_WAIT_POLICY=PASSIVE GOMP_SPINCOUNT=10000 $(BIN)/python examples/quickstart.py

test: setup-dev
	$(PYTEST) -m '$(SUITE)' $(PARALLEL) $(ARGS)

test-integration: setup-dev suffix-decoding
	$(PYTEST) -m integration $(PARALLEL) $(ARGS)

test-slow: setup-dev suffix-decoding
	$(PYTEST) -m slow $(PARALLEL) $(ARGS)

# Two processes, because the first keeps GPU memory that vLLM needs in the second.
test-gpu: setup-dev suffix-decoding
	$(PYTEST) -m gpu tests/gpu $(ARGS); status=$$?; $(PYTEST) -m gpu tests/e2e/test_chain.py tests/integration/test_sweeps.py tests/integration/test_layout.py $(ARGS) && exit $$status

# Needs no GPU, but 10 GB of disk for the GPU packages. To run the fast suite with them:
# make test VENV=.venv-cuda DEVICE=gpu ARGS=--ignore=tests/e2e/test_chain.py
test-cuda-build:
	$(MAKE) setup-dev VENV=$(CUDA_VENV) DEVICE=gpu
	env -u PYTHONDONTWRITEBYTECODE $(CUDA_VENV)/bin/python -m pytest -m cuda_build tests/cuda_build $(ARGS)

# The fast tests that use vLLM's code without an engine. Its CUDA build can run them too.
VLLM_TESTS := tests/engines tests/serving tests/repository/test_private_interfaces.py tests/config/test_speculative.py \
	tests/data/templates/test_chat.py tests/inference/test_generate_stage.py tests/models/lora/test_files.py \
	tests/models/test_rope.py tests/rollouts/agents/test_server.py tests/rollouts/test_weight_sync.py
test-newest:
	$(MAKE) test $(NEWEST) SUITE='fast or integration or lint' VENV=$(NEWEST_VENV)
	$(MAKE) test-cuda-build $(NEWEST) CUDA_VENV=$(NEWEST_CUDA_VENV)
	$(MAKE) test $(NEWEST) SUITE='fast or lint' VENV=$(NEWEST_CUDA_VENV) DEVICE=gpu ARGS='$(VLLM_TESTS)'

# Each Ray is installed in its own folder, which PYTHONPATH puts ahead of the locked version.
RAY_TESTS := tests/repository/test_ray_versions.py \
	'tests/e2e/test_chain.py::test_a_server_generates_what_zero_3_has_trained[local]' \
	tests/tuning/test_sweep.py::test_a_sweep_with_a_failing_and_a_lagging_trial_keeps_the_best_model \
	tests/serving/test_upgrades.py::test_an_upgrade_under_load_loses_no_request
test-ray-versions: setup-dev $(RAY_VERSIONS:%=$(RAY_DIR)/%/.ready)
	for version in $(RAY_VERSIONS); do echo "Testing with Ray $$version"; \
		PYTHONPATH="$(abspath $(RAY_DIR))/$$version" RAYLM_TEST_RAY_VERSION=$$version \
		$(PYTEST) $(RAY_TESTS) $(PARALLEL) $(ARGS) || exit 1; done

$(RAY_DIR)/%/.ready: $(STAMP)
	$(PIP_INSTALL) --upgrade --target $(@D) ray==$*
	@touch $@

# Downloads Ray and then raylm's dependencies, so it isn't part of a suite.
test-runtime-env: setup
	VENV=$(VENV) bash tests/cluster/only_ray.sh

# Needs root, and Slurm's packages (see CONTRIBUTING.md).
test-slurm: setup-dev
	$(PYTEST) -m slurm tests/cluster/test_slurm.py $(ARGS)

lint: setup-dev
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/python -m tests.support.import_cycles
	$(BIN)/mypy --num-workers 2
	$(PYTEST) -m lint tests/repository $(PARALLEL)

$(DOCS_STAMP): requirements/docs.lock
	@VENV=$(DOCS_VENV) sh requirements/install.sh install_docs
	@touch $@

# Without --clean, Zensical would keep the Python API of its cache after a docstring has changed.
docs: $(DOCS_STAMP)
	$(DOCS_VENV)/bin/python website/pages.py
	PYTHONPATH="$(CURDIR)" $(DOCS_VENV)/bin/zensical build --config-file website/zensical.toml --clean --strict
	@echo "To read the site at http://127.0.0.1:8400: python3 -m http.server -b 127.0.0.1 -d website/build/site 8400"

bench: setup-dev suffix-decoding
	$(BIN)/python benchmarks/measure.py $(ARGS)

bench-gpu: setup-dev
	$(BIN)/python -m benchmarks.gpu $(ARGS)

lock:
	@PATH="$(abspath $(BIN)):$$PATH" bash requirements/lock.sh

clean:
	rm -rf $(VENV) .venv-cpu $(CUDA_VENV) $(NEWEST_VENV) $(NEWEST_CUDA_VENV) $(RAY_DIR) $(DOCS_VENV)
	rm -rf .pytest_cache .ruff_cache .mypy_cache website/build website/.cache
