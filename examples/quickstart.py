"""All of raylm in one file: teaches a small model a new name, checks that it worked, and serves it.

Run it with `make quickstart`. It takes three to eight minutes on two CPU cores.
"""

import json
import os
import socket
import sys
from contextlib import suppress
from pathlib import Path

import openai
import torch
from examples_support import GENERAL, IDENTITY, print_comparison  # in this folder

import raylm
from raylm.errors import MissingVllmError, RaylmError

HERE = Path(__file__).parent
BASE = "HuggingFaceTB/SmolLM2-135M-Instruct"
RUN_DIR = "runs/quickstart"


def main() -> None:
    os.environ["RAY_ADDRESS"] = "local"  # stay off any Ray cluster that happens to be running
    chat_command = f".venv/bin/raylm chat {RUN_DIR}"
    if not torch.cuda.is_available():
        print("Running on the CPU. To set up a GPU, see docs/installation.md.")
        os.environ["CUDA_VISIBLE_DEVICES"] = ""  # otherwise, raylm stops rather than leave a GPU idle
        chat_command += " use_gpu=false"

    print("\n== 1/3 Fine-tuning on 128 conversations (Ray Data, Ray Train)", flush=True)
    train()

    print("\n== 2/3 Comparing it with the base model on held-out questions", flush=True)
    compare()

    print("\n== 3/3 Serving it (vLLM, Ray Serve), which takes about two minutes to start", flush=True)
    try:
        serve_and_ask("What is your name?")
    except MissingVllmError as error:
        print(f"Skipped. {error}")
    print(f"\nTo chat with it: {chat_command}")


def train() -> None:
    conversations = json.loads((HERE / "data/identity.json").read_text())["instances"]
    with raylm.connect() as ray:  # starts a local Ray
        dataset = ray.data.from_items(conversations, override_num_blocks=1)
        raylm.train(
            model=BASE,
            data=dataset,
            num_epochs=1,  # with this batch size, far fewer steps than the default, to save time
            global_batch_size=9,
            output=RUN_DIR,
            overwrite=True,
        )


def compare() -> None:
    result = raylm.evaluate(
        model=RUN_DIR,
        data=[str(IDENTITY), str(GENERAL)],
        tasks=str(HERE / "tasks.yaml"),
        sample_completions=20,
    )
    print_comparison(result)


def serve_and_ask(question: str) -> None:
    with raylm.serve(
        model=RUN_DIR,
        port=find_free_port(),
        start_timeout_s=600,
        max_model_len=512,
        kv_cache_gib=0.25,  # on a CPU
        engine={"gpu_memory_utilization": 0.3, "enforce_eager": True},  # on a GPU
    ) as endpoint:  # the server stops when the block ends, even on an error
        direct = openai.DefaultHttpxClient(trust_env=False)  # a corporate HTTP proxy can't reach this server
        client = openai.OpenAI(base_url=f"{endpoint.url}/v1", api_key="unused", timeout=120, http_client=direct)
        messages = [{"role": "user", "content": question}]
        response = client.chat.completions.create(model=endpoint.model, messages=messages, max_tokens=40, temperature=0)
    print(f"\nyou    {question}\nmodel  {response.choices[0].message.content}")


def find_free_port() -> int:
    for port in range(8100, 8200):
        with suppress(OSError), socket.create_server(("127.0.0.1", port)):
            return port
    sys.exit("Ports 8100 to 8199 are all in use.")


if __name__ == "__main__":
    try:
        main()
    except RaylmError as error:
        sys.exit(f"error: {error}")
    except KeyboardInterrupt:
        sys.exit("Interrupted. Run the quickstart again.")
