"""Runs `raylm chat` for the web UI, with a run and its base model.

It listens on a Unix socket in a folder that only this user can enter. Each connection carries one `ReplyRequest`, and
gets back the events that reports/pages/chat.js reads. Closing the connection stops the model.
"""

import asyncio
import json
import logging
import tempfile
from collections.abc import Callable, Generator, Mapping
from contextlib import ExitStack, closing, suppress
from dataclasses import replace

from raylm.cluster.connection import connect_to_ray
from raylm.cluster.hardware import find_hardware
from raylm.config.inference import ChatConfig, InferenceConfig
from raylm.console.error_reports import BUG, report_error
from raylm.data.prompts import parse_chat_messages
from raylm.errors import DataError, ModelError, RaylmError
from raylm.inference.backends.codec import read_generation_defaults
from raylm.inference.backends.protocol import Engine
from raylm.inference.chat import Chat, add_sampling_defaults, build_call_message, check_tools
from raylm.inference.fit import can_load_together
from raylm.inference.launch import open_engine
from raylm.inference.plan import EnginePlan, GenerationLoad, plan_engines
from raylm.models.files.folder import derive_model_name
from raylm.ui.commands.spec import CommandReport, CommandSpec, LoadedChat, ReplyRequest

logger = logging.getLogger(__name__)


async def run_chat(spec: CommandSpec, announce: Callable[[CommandReport], None]) -> None:
    """Loads the models, calls `announce`, and replies until interrupted. Raises RaylmError if the run can't chat."""
    config = InferenceConfig(model=str(spec.run.path), cluster_address=spec.cluster_address, use_gpu=spec.use_gpu)
    with ExitStack() as stack:
        if spec.cluster_address:
            stack.enter_context(connect_to_ray(spec.cluster_address, num_cpus=0))
        # Not `is_interactive`: a cluster has to know about these GPUs, or it would give them to a training job.
        (run,) = plan_engines([config], GenerationLoad())
        base_problem = ""
        try:
            models = _ChatModels(_plan_comparison(spec, config, run))
        except RaylmError as error:
            base_problem = str(error)
            models = _ChatModels({spec.run_name: run})
        stack.callback(models.unload)
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="raylm-chat-"))
        chat = LoadedChat(
            socket=f"{folder}/socket",
            models=list(models.plans),
            system=run.config.system,
            tools=list(run.record.tools),
            uses_gpu=bool(run.config.use_gpu),
            takes_turns=models.takes_turns,
            base_problem=base_problem,
        )
        stack.enter_context(closing(await asyncio.start_unix_server(models.reply, chat.socket)))
        announce(CommandReport(chat=chat))
        await asyncio.Event().wait()  # `serve_forever` would finish the open replies before it stops


def _plan_comparison(spec: CommandSpec, config: InferenceConfig, run: EnginePlan) -> dict[str, EnginePlan]:
    """Returns plans for a run and its base by name, with the same prompt and precision."""
    if spec.base is None:
        raise ModelError(spec.run_name, "its base isn't on this machine or the Hugging Face Hub.")
    settings = run.config.model_dump(include={"system", "chat_template_kwargs"})
    settings |= {"model": spec.base, "revision": spec.base_revision}
    if run.record.tools and run.record.template_setting:  # the base's own template may drop them
        settings["template"] = run.record.template_setting
    base_config = run.record.configure_base(config.replace(settings))
    base, tuned = plan_engines([base_config, config], GenerationLoad())
    return {spec.run_name: tuned, f"{derive_model_name(spec.base)} (base)": base}


def _place_vllm_with_ray(plan: EnginePlan) -> EnginePlan:
    """Without Ray, a run's engine and its base's would take the same GPU."""
    return replace(plan, uses_ray=True) if plan.config.backend == "vllm" else plan


class _ChatModels:
    """Models that reply with the first one's sampling defaults. If they don't fit together, they're loaded in turn."""

    def __init__(self, plans: Mapping[str, EnginePlan]) -> None:
        self.plans = {name: _place_vllm_with_ray(plan) for name, plan in plans.items()}
        first, *others = self.plans.values()
        hardware = find_hardware(first.config.placement, use_gpu=bool(first.config.use_gpu))
        configs = [plan.config for plan in plans.values()]
        self.takes_turns = bool(others) and not can_load_together(configs, hardware, uses_ray=first.uses_ray)
        self._defaults = read_generation_defaults(first.config)
        turn = asyncio.Lock()
        self._locks = {name: turn if self.takes_turns else asyncio.Lock() for name in plans}
        self._engines: dict[str, Engine] = {}
        with ExitStack() as self._loaded:
            for name in list(plans)[:1] if self.takes_turns else plans:
                self._load(name)
            self._loaded = self._loaded.pop_all()

    async def reply(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Answers one connection. Computing a token blocks the event loop, so replies advance in lockstep."""
        with closing(writer), suppress(ConnectionError):
            request = ReplyRequest.model_validate_json(await reader.read())
            async with self._locks[request.model]:
                with closing(self._stream_events(request)) as events:
                    for event in events:
                        writer.write(f"data: {json.dumps(event)}\n\n".encode())
                        await writer.drain()
                        await asyncio.sleep(0)

    def unload(self) -> None:
        self._engines.clear()
        self._loaded.close()

    def _load(self, name: str) -> Engine:
        if name not in self._engines:
            if self.takes_turns:
                self.unload()
            self._engines[name] = self._loaded.enter_context(open_engine(self.plans[name]))
        return self._engines[name]

    def _stream_events(self, request: ReplyRequest) -> Generator[dict[str, object], None, None]:
        yield {"choices": []}  # sending this fails if the user has clicked Stop in the meantime, so nothing is loaded
        try:
            conversation = parse_chat_messages(request.messages)
            images = [image for message in conversation for image in message.get("images", ())]
            if not all(image and image.startswith("data:") for image in images):
                raise DataError("the conversation", "names an image by its path or URL.", "Attach the image itself.")
            config = ChatConfig(model=self.plans[request.model].config.model, **dict(request.sampling))
            tools = check_tools(request.tools)
            chat = Chat(request.model, self._load(request.model), add_sampling_defaults(config, self._defaults), tools)
            with closing(chat.stream_parts(conversation)) as parts:
                for part in parts:
                    delta = {"content": part.answer, "reasoning": part.reasoning}
                    message = build_call_message(part.calls, conversation)  # replaces the calls' streamed text
                    yield {"choices": [{"delta": delta, "message": message, "finish_reason": part.finish_reason}]}
        except Exception as error:
            if isinstance(error, ModelError) and self.plans[request.model].uses_ray:
                self.unload()  # its actor may have died, so the next message starts a new one
            report = report_error(error)
            logger.error("%s", report, exc_info=report.kind == BUG)
            yield {"error": {"message": str(report)}}
