"""Scores rows and questions with a model behind a vLLM server, which can span several GPUs.

Rows are tokenized here, as for a local model, and the server returns `prompt_logprobs` for the token ids. No route
provides the tokenizer's files, so they are loaded separately, and the server's /tokenize must agree with them on all
text that is scored. vLLM doesn't read its prefix cache for these requests, so each choice recomputes its question.
"""

import datetime
import logging
import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from raylm.config.evaluation import EvaluateConfig
from raylm.data.batching.micro_batches import MicroBatch
from raylm.data.detection.resolve import SourceFile
from raylm.data.schema import Message
from raylm.data.tokenization.table import TokenSequence
from raylm.errors import ConfigError, ModelError, ServingError
from raylm.evaluation.measuring.loglikelihood import Likelihood, LoglikelihoodScorer
from raylm.evaluation.questions.tasks import build_messages
from raylm.inference.backends.client import TOKENIZE, ApiClient, JsonObject, RequestFailed
from raylm.models.files.opened import locate_model
from raylm.runs.resolve import resolve_model

logger = logging.getLogger(__name__)

_TRIAL_TEXT = "Hello, who are you?"
_TRIAL_CHAT: list[Message] = [
    {"role": "user", "content": "Hi"},
    {"role": "assistant", "content": "Hello"},
    {"role": "user", "content": "Why?"},
]
_SET_TOKENIZER = "Set tokenizer to the served model's run directory, folder or Hub ID. Its weights aren't needed."


@dataclass(frozen=True, slots=True)
class ServedModel:
    """A model or adapter on a vLLM server.

    Attributes:
        tokenizer_folder: Folder or Hub ID that should have its tokenizer and chat template.
        max_model_len: The server's limit for the prompt and the completion together, in tokens.
    """

    client: ApiClient
    name: str
    tokenizer_folder: str
    max_model_len: int


def locate_served_model(config: EvaluateConfig, client: ApiClient) -> ServedModel:
    """Asks a server about the model in `URL#NAME`.

    Raises:
        ConfigError: The server isn't vLLM or the model's files can't be found.
        ServingError: The server fails or doesn't respond.
    """
    name = client.model
    if not client.is_vllm:
        client.list_models()  # raises if the real reason is a wrong key or route
        problem = "is not a vLLM server, so it can't return the log-probabilities that losses and choices need."
        remedy = "Serve the model with `raylm serve`, use generative tasks such as gsm8k, or set rewards."
        raise ConfigError(client.url, problem, remedy)
    # This comes first because it starts a model that is scaled to zero, for which /v1/models has no path.
    max_model_len = _post(client, TOKENIZE, {"model": name, "prompt": _TRIAL_TEXT}, "max_model_len")
    if config.tokenizer:
        model = resolve_model(config.tokenizer)
        folder = locate_model(str(model.weights or model.adapter), needs_weights=False)
    elif config.trust_remote_code:  # otherwise the server would choose whose code runs here
        problem = f"must be set to use trust_remote_code with {client.url}."
        raise ConfigError("tokenizer", problem, "Set it to the served model's folder or Hub ID.")
    else:
        folder = _find_loaded_folder(client, name)
    return ServedModel(client, name, folder, max_model_len)


class ServerScorer(LoglikelihoodScorer):
    """Computes log-likelihoods with requests to a vLLM server."""

    def __init__(
        self, config: EvaluateConfig, files: Sequence[SourceFile], model: ServedModel, *, needs_chat: bool
    ) -> None:
        """Loads the tokenizer, and scores a trial text.

        Args:
            files: Files of all datasets.
            needs_chat: Whether a task needs the chat template.

        Raises:
            RaylmError: The tokenizer or the chat template isn't the server's, or the server can't score text.
        """
        from raylm.data.templates.resolve import AUTO
        from raylm.data.tokenization.source import TokenizerSource

        super().__init__(config, files)
        self._model = model
        self._url = f"{model.client.url}#{model.name}"
        limit = model.max_model_len - 1  # vLLM generates at least one token
        if config.max_model_len and config.max_model_len > limit:
            problem = f"{config.max_model_len} is above the {limit} tokens that {self._url} can score."
            raise ConfigError("max_model_len", problem, "Lower it, or start the server with a larger max_model_len.")
        source = TokenizerSource(
            model.tokenizer_folder, model.tokenizer_folder, trust_remote_code=config.trust_remote_code
        )
        self._use_tokenizer(source, config.max_model_len or limit, needs_chat=needs_chat, text_only=True)
        trial_ids = np.array(self._tokenizer(_TRIAL_TEXT)["input_ids"][:limit], np.int32)
        self._request_likelihoods([TokenSequence(trial_ids, np.ones(len(trial_ids), bool))])
        if config.template == AUTO and (needs_chat or files):
            self._check_chat_template()
        logger.info("%s: rows of up to %d tokens, with the tokenizer of %s", self._url, self._max_seq_len, source.name)

    def _score_micro_batches(
        self, sequences: Sequence[TokenSequence], micro_batches: Sequence[MicroBatch]
    ) -> Iterable[list[Likelihood]]:
        packs = [[sequences[index] for index in planned.members] for planned in micro_batches]
        return [scores for _, scores in sorted(self._model.client.map_unordered(self._request_likelihoods, packs))]

    def _generate(self, prompts: Sequence[np.ndarray], ends: set[int]) -> list[np.ndarray]:
        from raylm.models.greedy import MAX_TOKENS

        def request_completion(prompt: np.ndarray) -> np.ndarray:
            (choice,) = self._complete(
                [prompt.tolist()],
                max_tokens=min(MAX_TOKENS, self._model.max_model_len - len(prompt)),
                stop_token_ids=sorted(ends),
                return_token_ids=True,
                # Like a local model, it ignores the end tokens and the penalty in generation_config.json.
                ignore_eos=True,
                repetition_penalty=1,
            )
            return np.array(choice["token_ids"], np.int32)

        return [ids for _, ids in sorted(self._model.client.map_unordered(request_completion, prompts))]

    def _request_likelihoods(self, sequences: Sequence[TokenSequence]) -> list[Likelihood]:
        """Returns the likelihoods of all sequences, from one request."""
        prompts = [sequence.input_ids.tolist() for sequence in sequences]
        self._check_tokenizer("".join(map(self._tokenizer.decode, prompts)))
        choices = self._complete(prompts, max_tokens=1, prompt_logprobs=1)
        return [
            self._read_likelihood(sequence, choice.get("prompt_logprobs") or [])
            for sequence, choice in zip(sequences, choices, strict=True)
        ]

    def _read_likelihood(self, sequence: TokenSequence, positions: Sequence[Any]) -> Likelihood:
        """Computes a sequence's likelihood from the prompt log-probabilities that the server returned.

        Args:
            positions: One entry per token; the first is ignored. Each maps the IDs of the actual token and the most
                likely token to their `logprob` and `rank`.
        """
        if len(positions) != len(sequence.input_ids):
            problem = "returns no log-probabilities for prompt tokens."
            raise ServingError(self._url, problem, "Use the server's own URL, not a proxy that drops them.")
        lowest = -math.log(2 * len(self._tokenizer))  # a uniform distribution, over a vocabulary that may be padded
        entries = []
        for index in np.flatnonzero(sequence.loss_mask[1:]) + 1:
            if not lowest <= max(entry["logprob"] for entry in positions[index].values()) <= 0:
                problem = "returns values that are not log-probabilities."
                raise ServingError(self._url, problem, "Start the server without engine.logprobs_mode.")
            entries.append(positions[index][str(sequence.input_ids[index])])
        log_likelihood = math.fsum(entry["logprob"] for entry in entries)
        return Likelihood(log_likelihood, all(entry["rank"] == 1 for entry in entries))

    def _check_tokenizer(self, text: str) -> None:
        """Raises ConfigError if the server encodes a text into other token ids."""
        body = {"model": self._model.name, "prompt": text}
        served_ids = _post(self._model.client, TOKENIZE, body, "tokens")
        if served_ids != self._tokenizer(text, verbose=False)["input_ids"]:
            problem = f"{self._url} has a different tokenizer from {self._model.tokenizer_folder}."
            raise ConfigError("tokenizer", problem, _SET_TOKENIZER)

    def _check_chat_template(self) -> None:
        """Raises ConfigError if the server renders a chat differently, such as with another default system prompt."""
        from raylm.data.templates.resolve import build_prompt_renderer

        options = dict(self._config.chat_template_kwargs)
        options.pop("strftime_now", None)  # the server has its own clock
        render = build_prompt_renderer(self._tokenizer, options)
        if render is None:  # conversations get the fallback template, which the server doesn't need
            return
        messages = build_messages(_TRIAL_CHAT, self._config.system)
        body = {"model": self._model.name, "messages": messages, "chat_template_kwargs": options}
        try:
            served_ids = self._model.client.post(TOKENIZE, body, required="tokens")["tokens"]
        except RequestFailed as error:
            if error.refusal is None:
                raise
            served_ids = []  # its template rejects the chat, or it has none
        today = datetime.date.today()
        days = [today + datetime.timedelta(days=offset) for offset in (0, -1, 1)]  # its time zone may differ
        texts = [render(messages, day.isoformat()) or "" for day in days]
        if served_ids in self._tokenizer(texts, add_special_tokens=False)["input_ids"]:
            return
        served = self._tokenizer.decode(served_ids)
        folder = self._model.tokenizer_folder
        problem = f"{self._url} has a different chat template from {folder}: it renders {served!r}, not {texts[0]!r}."
        remedy = f"{_SET_TOKENIZER} Or start the server with that model's chat_template.jinja as engine.chat_template."
        raise ConfigError("tokenizer", problem, remedy)

    def _complete(self, prompts: list[list[int]], **parameters: Any) -> list[JsonObject]:
        """Returns the `choices` of a greedy completion, in the order of the prompts."""
        body = {"model": self._model.name, "prompt": prompts, "temperature": 0, **parameters}
        choices = _post(self._model.client, "completions", body, "choices")
        return sorted(choices, key=lambda choice: choice["index"])


def _post(client: ApiClient, route: str, body: JsonObject, field: str) -> Any:
    """Returns a field of the response to a request. Only rows that fit are sent, so a refusal is a ServingError."""
    try:
        return client.post(route, body, required=field)[field]
    except RequestFailed as error:
        if error.refusal is None:
            raise
        problem = f"cannot score text: {error.refusal.problem}"
        raise ServingError(client.url, problem, "Change the server's settings, and run the command again.") from None


def _find_loaded_folder(client: ApiClient, name: str) -> str:
    """Returns the folder or Hub ID from which the server has loaded a model. Raises ConfigError if it isn't here."""
    roots = {card.id: card.root for card in client.list_models() if not card.parent}
    root = roots.get(name)
    if not root:  # the files of its base model would lack the adapter's own template and system prompt
        problem = f"{client.url} doesn't say where the files of {name} are."
        remedy = "Set tokenizer to the adapter's folder (RUN/adapter), or to its base model if it has no tokenizer."
        raise ConfigError("tokenizer", problem, remedy)
    try:
        return locate_model(root, needs_weights=False)
    except ModelError:
        problem = f"{client.url} loaded {name} from {root}, which is not a model on this machine."
        raise ConfigError("tokenizer", problem, _SET_TOKENIZER) from None
