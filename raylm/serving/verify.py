"""`raylm verify`: checks that a server runs the trained model, with the same tokenizer and chat template.

It uses only vLLM's client-facing routes, so it works behind the gateway and with vLLM's own server.
"""

from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Any

from raylm.config.inference import InferenceConfig
from raylm.engines.generation.client import ApiClient, ModelCard, RequestFailed
from raylm.errors import ModelError
from raylm.models.export.comparison import Comparison, Verdict, compare_with_trainer
from raylm.models.export.probe import PROBE_FILE, Encoding, Probe, read_probe
from raylm.runs.resolve import resolve_model
from raylm.storage.remote_path import AnyPath, parse_path, to_location
from raylm.utils.display import ReadableResult

_LOGIT_STEP = 2.0**-13
"""Logits with 16 bits are multiples of it, unless they are near 0."""


@dataclass(frozen=True, slots=True)
class Verification(ReadableResult):
    """The result of `raylm.verify`. Truthy only if the verdict is `yes`.

    Example:
        verification = raylm.verify("http://127.0.0.1:8000", "runs/mine")
        assert verification, verification.text
    """

    verdict: Verdict
    """`yes`, `no` or `cannot tell`."""
    model: str
    """Name of the best-matching served model."""
    difference: float | None
    """Root mean square of the differences from the exported files, in nats per token. None if nothing was compared."""
    text: str
    """The reason for the verdict."""
    kept_ratio: float | None = None
    """Fraction of the fine-tuning update preserved in the exported files."""

    def __bool__(self) -> bool:
        return self.verdict == "yes"


def verify_server(model_url: str, model: AnyPath, api_key_env: str | None) -> Verification:
    """Compares a server's models against an exported model or adapter, and returns the best match.

    Args:
        model_url: `URL`, or `URL#NAME` to compare only that model.
    """
    if not model.is_dir():
        raise ModelError(str(model), "is not a folder.", "Use a run directory, or an exported model or adapter.")
    config = InferenceConfig(model=model_url, api_key_env=api_key_env)
    results = []
    with closing(ApiClient(config, key_setting="--api-key-env")) as client:
        cards = client.list_models()
        if client.requested_name:
            cards = [card for card in cards if card.id == client.model] or [ModelCard(id=client.model)]
        probes = find_probes(model)
        if not probes:
            reason = f"it has no {PROBE_FILE}, which `raylm export` writes"
            return Verification("cannot tell", cards[0].id, None, reason)
        for card in cards:
            for probe in probes:
                comparison = _compare_model(client, card, probe)
                result = Verification(comparison.verdict, card.id, comparison.difference, comparison.text)
                results.append(replace(result, kept_ratio=probe.kept_ratio))
                if result:
                    return results[-1]
    return min(results, key=_make_sort_key)


def find_probes(model: AnyPath) -> list[Probe]:
    """Returns the probe of each form in which a model can be served: merged, and as an adapter."""
    resolved = resolve_model(to_location(model))
    folders = filter(None, (resolved.weights, resolved.adapter))
    return [probe for folder in folders if (probe := read_probe(parse_path(folder)))]


def _make_sort_key(result: Verification) -> tuple[bool, bool, float]:
    """Models that may be the right one come first, and those that could not be compared last."""
    is_refused = result.verdict == "no"
    was_skipped = result.difference is None and not is_refused
    return was_skipped, is_refused, float("inf") if result.difference is None else result.difference


def _compare_model(client: ApiClient, card: ModelCard, probe: Probe) -> Comparison:
    """Compares a served model's log-probabilities and tokenization with the trainer's probe."""
    if reason := probe.explain_unusable():
        return Comparison("cannot tell", None, reason)
    max_model_len = card.max_model_len or 2**31
    probe = probe.shorten(max_model_len - 1)
    difference = None
    try:
        positions = _fetch_prompt_logprobs(client, card.id, probe)
        if positions is None:
            return Comparison("cannot tell", None, "the server returns no prompt log-probabilities")
        tokens = [token for ids in probe.prompts for token in ids[1:]]
        log_probs = [position[str(token)]["logprob"] for token, position in zip(tokens, positions, strict=True)]
        weights = compare_with_trainer(probe, log_probs, is_fp32=_is_fp32(positions))
        if weights.verdict == "no":
            return weights
        difference = weights.difference
        return _compare_encodings(client, card.id, probe.encodings, max_model_len, weights)
    except RequestFailed as error:
        if error.status in (None, 401):
            raise
        if "out of vocabulary" in error.problem:
            return Comparison("no", None, "the served model has a smaller vocabulary")
        return Comparison("cannot tell", difference, f"the server {error.problem.rstrip('.')}")


def _fetch_prompt_logprobs(client: ApiClient, name: str, probe: Probe) -> list[Mapping[str, Any]] | None:
    """Returns vLLM's `prompt_logprobs` of all tokens except the first ones, or None if the server sends none."""
    body = {"model": name, "prompt": probe.prompts, "max_tokens": 1, "prompt_logprobs": 2}
    choices = sorted(client.post("completions", body)["choices"], key=lambda choice: choice["index"])
    positions = [position for choice in choices for position in (choice.get("prompt_logprobs") or [])[1:]]
    return positions if len(positions) == len(probe.written) else None


def _is_fp32(positions: Sequence[Mapping[str, Any]]) -> bool:
    """Returns whether a server computes in fp32, which no route reports. The differences between the log-probabilities
    at one position are those between logits, so they show the resolution of these."""
    steps = [
        (first["logprob"] - second["logprob"]) / _LOGIT_STEP
        for position in positions
        for first, second in pairwise(position.values())
    ]
    return sum(abs(step % 1 - 0.5) > 0.45 for step in steps) <= len(steps) / 2


def _compare_encodings(
    client: ApiClient, name: str, encodings: Sequence[Encoding], max_model_len: int, weights: Comparison
) -> Comparison:
    """Adds the tokenizer and chat template comparison to the weight comparison."""
    if not encodings:
        return replace(weights, verdict="cannot tell", text=f"its {PROBE_FILE} has no token ids to check the tokenizer")
    result = weights
    for encoding in encodings:
        if isinstance(encoding.prompt, str):
            part = "tokenizer"
            source = "the folder"
        else:
            part = "chat_template"
            source = "the chat_template.jinja"
        if len(encoding.ids) + len(encoding.ids_after_date or ()) >= max_model_len:
            result = replace(weights, verdict="cannot tell", text=f"max_model_len is too short to check the {part}")
            continue
        ids = _fetch_token_ids(client, name, encoding.prompt)
        if ids is None:
            result = replace(
                weights, verdict="cannot tell", text=f"the server returns no token ids to check the {part}"
            )
        elif not encoding.matches(ids):
            problem = f"the server's {part.replace('_', ' ')} differs from the one used in training"
            remedy = f"Set engine.{part} to {source} exported by the run"
            return replace(weights, verdict="no", text=f"{problem}. {remedy}")
    return result


def _fetch_token_ids(client: ApiClient, name: str, prompt: str | list[dict[str, Any]]) -> list[int] | None:
    """Returns the token ids into which the server encodes a text or messages.

    Empty if it refuses them, for example without a chat template. None if it does not return ids.
    """
    body = {"model": name, "max_tokens": 1, "return_token_ids": True}
    try:
        if isinstance(prompt, str):
            response = client.post("completions", {**body, "prompt": prompt})["choices"][0]
        else:
            response = client.post("chat/completions", {**body, "messages": prompt})
    except RequestFailed as error:
        if error.status != 400:
            raise
        return []
    ids: list[int] | None = response.get("prompt_token_ids")
    return ids
