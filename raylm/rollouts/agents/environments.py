"""The built-in agent loop: multi-turn conversations in which tools or a simulated user reply to the model."""

import asyncio
import inspect
import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial, partialmethod
from types import MethodType, SimpleNamespace
from typing import Any

from openai import BadRequestError, DefaultHttpxClient, OpenAI
from openai.types.chat import ChatCompletion

from raylm.config.rollout import RolloutConfig
from raylm.data.inspection.convert import to_openai_format
from raylm.errors import ConfigError, first_line
from raylm.rollouts.agents.context import AgentContext
from raylm.rollouts.agents.protocol import CONTEXT_IS_FULL, Assignment, ToolSchemas
from raylm.user_code.imports import describe_error, load_function

Message = dict[str, Any]
"""A message in OpenAI's JSON format."""
Tool = Callable[..., Any]
"""A user-defined function that the model can call."""
Tools = Mapping[str, Tool]

_HOOKS = ("reset", "step", "get_reward")
"""Optional methods of an environment (docs/online-training.md). The other public ones are tools, except `_CLOSERS`."""
_CLOSERS = ("close", "aclose")
"""Methods that release an environment. One that needs arguments is a tool, such as `close(ticket)`."""


@dataclass(frozen=True)
class Environment:
    """A loaded `rollout.environment`."""

    source: type | SimpleNamespace
    """The user's class or functions."""
    tools: Tools
    """For a class, these aren't bound to an instance yet."""

    @property
    def lacks_reward(self) -> bool:
        """Whether it is a class without `get_reward`."""
        return isinstance(self.source, type) and not hasattr(self.source, "get_reward")

    def build_schemas(self) -> ToolSchemas:
        """Describes the tools, which imports PyTorch. Raises ConfigError for tools without types or descriptions."""
        from transformers.utils import get_json_schema

        try:
            schemas = tuple(get_json_schema(tool) for tool in self.tools.values())
        except Exception as error:  # transformers has an exception for each fault
            remedy = "Give each tool parameter a type annotation and a line under `Args:` in the docstring."
            raise ConfigError("rollout.environment", f"{first_line(error).rstrip('.!')}.", remedy) from None
        for name, schema in zip(self.tools, schemas, strict=True):
            schema["function"]["name"] = name  # an alias or a decorator can give the function another name
        return schemas

    def run_episode(
        self, config: RolloutConfig, schemas: ToolSchemas, assignment: Assignment, context: AgentContext
    ) -> float | None:
        """Runs one conversation with the model. Returns what `get_reward` returns, or None without this method."""
        names = [schema["function"]["name"] for schema in schemas]
        instance: Any
        if isinstance(self.source, type):
            instance = self.source()
            # From the class, because an attribute of the object can have the name of a tool.
            tools = {name: MethodType(getattr(self.source, name), instance) for name in names}
        else:
            instance = self.source
            tools = {name: getattr(instance, name) for name in names}
        _enter_environment(instance, tools, context)
        _converse(config, instance, tools, schemas, assignment, context)
        return context.wait(instance.get_reward()) if hasattr(instance, "get_reward") else None


def load_environment(config: RolloutConfig) -> Environment:
    """Imports a run's environment. Raises ConfigError if it can't be loaded."""
    loaded = [load_function(path, "rollout.environment") for path in config.code_paths]
    source: type | SimpleNamespace
    functions: Tools
    if isinstance(loaded[0], partial) and isinstance(loaded[0].func, type):
        loaded[0] = _bind_arguments(loaded[0].func, loaded[0].args, loaded[0].keywords)
    if isinstance(loaded[0], type):
        source = loaded[0]
        public = [name for name in dir(source) if not name.startswith("_")]
        names = [name for name in public if inspect.isfunction(inspect.getattr_static(source, name))]
        functions = {name: MethodType(getattr(source, name), source) for name in names}  # without the argument self
    else:
        functions = _name_tools(config.code_paths, loaded)
        source = SimpleNamespace(**functions)
    tools = {name: function for name, function in functions.items() if _is_tool(name, function)}
    return Environment(source, tools)


def _bind_arguments(environment_class: type[Any], args: Sequence[object], keywords: Mapping[str, object]) -> type:
    """Returns a subclass whose objects are created with these arguments."""
    initialize = partialmethod(environment_class.__init__, *args, **keywords)
    return type(environment_class.__name__, (environment_class,), {"__init__": initialize})


def _name_tools(paths: Sequence[str], functions: Sequence[Tool]) -> Tools:
    """Returns the tools keyed by the name the model calls. Raises ConfigError if a tool has no unique name."""
    tools: dict[str, Tool] = {}
    for path, function in zip(paths, functions, strict=True):
        name = getattr(function, "__name__", "")
        if not name.isidentifier() or name in tools:
            remedy = "The model calls tools by name, so define each tool with `def` and a unique name."
            raise ConfigError("rollout.environment", f"{path} has no unique name.", remedy)
        tools[name] = function
    return tools


def _is_tool(name: str, function: Tool) -> bool:
    if name not in _CLOSERS:
        return name not in _HOOKS
    try:
        inspect.signature(function).bind()
    except TypeError:
        return True
    return False


def _enter_environment(instance: Any, tools: Tools, context: AgentContext) -> None:
    """Enters an environment that is a context manager, and registers the method that releases it."""
    for enter, leave in (("__aenter__", "__aexit__"), ("__enter__", "__exit__")):
        if hasattr(instance, enter) and hasattr(instance, leave):
            context.wait(getattr(instance, enter)())
            context.call_at_end(leave, partial(getattr(instance, leave), None, None, None))
            return
    for name in _CLOSERS:
        if name not in tools and callable(getattr(instance, name, None)):
            context.call_at_end(name, getattr(instance, name))
            return


def _converse(
    config: RolloutConfig,
    environment: Any,
    tools: Tools,
    schemas: ToolSchemas,
    assignment: Assignment,
    context: AgentContext,
) -> None:
    """Alternates between the model and the environment until neither has anything to add, or a limit is reached."""
    # The server is on this machine, so it needs no proxy, and loading certificates takes time.
    http_client = DefaultHttpxClient(verify=False, trust_env=False)
    client = OpenAI(base_url=assignment.base_url, api_key="none", timeout=None, max_retries=0, http_client=http_client)
    row = json.loads(assignment.row)
    prompt = row["prompt"]
    template_input = row.get("template_input", {})
    prompt_messages = [{"role": "user", "content": prompt}] if isinstance(prompt, str) else prompt
    messages = to_openai_format(template_input.get("messages", prompt_messages))
    if hasattr(environment, "reset"):
        task = context.wait(environment.reset(prompt=prompt, **row["columns"]))
        if task:
            messages[-1]["content"] += task
    options: dict[str, Any] = {"tools": list(schemas)} if schemas else {}
    if variables := template_input.get("chat_template_kwargs"):
        options["extra_body"] = {"chat_template_kwargs": variables}
    for _ in range(config.max_turns):
        create_completion = partial(client.chat.completions.create, model="policy", messages=messages, **options)
        try:
            # In a thread, so that background tasks of the environment keep running.
            response: ChatCompletion = context.wait(asyncio.to_thread(create_completion))
        except BadRequestError as error:
            if CONTEXT_IS_FULL.search(str(error)):
                context.report_limit("data.max_seq_len")
                return
            raise
        message = response.choices[0].message
        messages.append(message.model_dump(exclude_none=True))
        reply: str | list[Message] | None = [
            {
                "role": "tool",
                "tool_call_id": call.id,
                "name": call.function.name,
                "content": _call_tool(tools, call.function.name, call.function.arguments, context),
            }
            for call in message.tool_calls or ()
        ]
        if not reply and hasattr(environment, "step"):
            reply = context.call(partial(environment.step, message.content or ""))
        if not reply:
            return
        if isinstance(reply, str):
            messages.append({"role": "user", "content": reply})
        else:
            messages += reply
    context.report_limit("rollout.max_turns")


def _call_tool(tools: Tools, name: str, arguments_json: str, context: AgentContext) -> str:
    """Returns the result of a tool call as text, or an error message for the model."""
    if name not in tools:
        return f"Error: there is no tool {name}."
    tool = tools[name]
    try:
        arguments = json.loads(arguments_json or "{}")
        inspect.signature(tool).bind(**arguments)
    except (ValueError, TypeError) as error:
        return f"Error: {first_line(error)}"
    try:
        result = context.call(partial(tool, **arguments))
    except Exception as error:  # the user's code may raise anything
        context.report(f"{name} {describe_error(error)}")
        return f"Error: {type(error).__name__}: {first_line(error)}"
    return result if isinstance(result, str) else json.dumps(result, ensure_ascii=False, default=str)
