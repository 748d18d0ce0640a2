# One image for all nodes, so that they have equal versions: docker build -f cluster/image/Dockerfile -t raylm .
# For GPUs, add --build-arg DEVICE=gpu. The packages contain CUDA, and the host provides the driver.
# With GPUs, --build-arg FLASH_ATTN=true also compiles flash-attn (docs/installation.md).
ARG FLASH_ATTN=false

FROM python:3.11-slim-bookworm AS flash-attn-false
ARG DEVICE=cpu
ENV HOME=/home/raylm PATH=/home/raylm/app/.venv/bin:$PATH PIP_NO_CACHE_DIR=1 UV_NO_CACHE=1
# GKE mounts the NVIDIA driver here, and leaves it to the image to find it.
ENV LD_LIBRARY_PATH=/usr/local/nvidia/lib64 PATH=$PATH:/usr/local/nvidia/bin

# PyTorch, Triton and vLLM compile kernels at run time. That needs g++ and Python's headers, which the base image has:
# Debian's python3-dev is for another Python. Without the ibverbs libraries, NCCL silently uses TCP instead of InfiniBand
# or RoCE. vLLM needs libnuma on CPUs, and KubeRay's probes need wget. With `ray up`, the head's container starts the
# workers with ssh and rsync.
# hadolint ignore=DL3008
RUN apt-get update \
    && apt-get install --yes --no-install-recommends \
        g++ ibverbs-providers libibverbs1 libnuma1 make openssh-client rsync wget \
    && rm -rf /var/lib/apt/lists/* \
    && test -f "/usr/local/include/python${PYTHON_VERSION%.*}/Python.h"

# `ray up` uses login shells, which reset PATH. It also mounts tokens in ~/.ray, which would otherwise belong to root.
RUN useradd --create-home --uid 1000 raylm && install --directory --owner raylm /home/raylm/app /home/raylm/.ray \
    && echo "PATH=$PATH" > /etc/profile.d/raylm.sh
USER 1000
WORKDIR /home/raylm/app
# Without this file, `ray start` asks the clouds' metadata services where it's running. `ray up` replaces it.
RUN echo "{}" > /home/raylm/ray_bootstrap_config.yaml

# Only the files that the installation needs: other changes then use the cached layer.
COPY --chown=1000 Makefile pyproject.toml README.md LICENSE ./
COPY --chown=1000 requirements requirements/
COPY --chown=1000 raylm/version.py raylm/
# Setup carries on without vLLM if it has to, but an image must be able to serve.
RUN make setup DEVICE=${DEVICE} && test ! -e .venv/no-vllm.txt

# nvcc is mounted only for this step, so the image does not contain it. Without FLASH_ATTN, it is not downloaded.
FROM nvidia/cuda:13.0.1-devel-ubuntu22.04 AS cuda
FROM flash-attn-false AS flash-attn-true
ARG MAX_JOBS=4
RUN --mount=from=cuda,source=/usr/local/cuda-13.0,target=/usr/local/cuda \
    make flash-attn

# hadolint ignore=DL3006
FROM flash-attn-${FLASH_ATTN}
# Only what .dockerignore lists.
COPY --chown=1000 . .
