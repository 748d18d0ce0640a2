"""Asks a running server a question, and prints the reply as it's generated.

    python serve/client.py "Who are you?"

It only needs the `openai` package. If the server requires an API key, put it in VLLM_API_KEY.
"""

import argparse
import os

from openai import OpenAI

parser = argparse.ArgumentParser(description="Stream a reply from an OpenAI-compatible server.")
parser.add_argument("prompt", nargs="?", default="Who are you?")
parser.add_argument("--url", default="http://127.0.0.1:8000/v1", help="the API's base URL")
parser.add_argument("--model", help="default: the server's first model")
parser.add_argument("--temperature", type=float, default=0.0, help="default: 0, which is greedy")


def main(args: argparse.Namespace) -> None:
    client = OpenAI(base_url=args.url, api_key=os.environ.get("VLLM_API_KEY") or "unused")
    stream = client.chat.completions.create(
        model=args.model or client.models.list().data[0].id,
        messages=[{"role": "user", "content": args.prompt}],
        temperature=args.temperature,
        stream=True,
    )
    for chunk in stream:
        print(chunk.choices[0].delta.content or "", end="", flush=True)
    print()


if __name__ == "__main__":
    main(parser.parse_args())
