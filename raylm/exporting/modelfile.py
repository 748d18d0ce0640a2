"""Writes the Modelfile that makes Ollama prompt a GGUF file as it was trained.

Ollama uses the Modelfile's Go template. Since 0.30, it prefers the file's Jinja one if that has tools or thinking (see
gguf_tokenizer.py). All text enters the Go template as escaped string literals, so nothing in a system prompt or a chat
template can act as a Go action or a Modelfile command.
"""

import hashlib
import json
import logging
import re
from dataclasses import asdict
from pathlib import Path, PurePath
from string import Template

from raylm.data.templates.chat import ChatTemplate
from raylm.errors import ModelError
from raylm.exporting.gguf_tokenizer import adds_bos
from raylm.exporting.prompt_layout import PromptLayout, derive_layout
from raylm.models.files.export_record import find_record
from raylm.models.tokenizer import load_tokenizer
from raylm.storage.filesystem import as_data_error
from raylm.storage.paths import AnyPath, delete_path, write_file
from raylm.utils.formatting import format_command

logger = logging.getLogger(__name__)

_SIGNATURE = b"# Written by raylm, which won't replace this file once you edit it: "
# `PromptLayout.render` in Go. A chat that ends with an answer gets no ending, so the model continues that answer.
_GO_TEMPLATE = Template("""\
{{- if .System }}{{ $before_system }}{{ .System }}{{ $after_system }}
{{- else }}{{ $opening }}{{ end }}
{{- $$last := "" }}
{{- range .Messages }}
{{- if eq .Role "user" }}
{{- if eq $$last "assistant" }}{{ $before_question }}{{ else if $$last }}{{ "\\n\\n" }}{{ end }}
{{- .Content }}{{ $$last = .Role }}
{{- else if eq .Role "assistant" }}{{ $before_answer }}{{ .Content }}{{ $$last = .Role }}
{{- end }}
{{- end }}
{{- if ne $$last "assistant" }}{{ $ending }}{{ end }}""")


def write_modelfile(folder: Path, gguf_file: AnyPath) -> AnyPath | None:
    """Writes NAME.Modelfile beside NAME.gguf, for the model in `folder`, and returns it.

    Warns and returns None if a Modelfile can't express the model's prompts, or if that file is the user's own.
    """
    name = PurePath(gguf_file.name).stem
    file = gguf_file.parent / f"{name}.Modelfile"
    with as_data_error(file, "written"):
        if file.is_dir() or (file.is_file() and not _is_unedited(file.read_bytes())):
            logger.warning("%s is your own, so it was kept. For a new one, move it away and export again.", file)
            return None
        try:
            content = build_modelfile(folder, gguf_file.name).encode()
        except ModelError as error:
            delete_path(file)  # an earlier model's
            logger.warning("No Modelfile was written for Ollama: %s", error)
            return None
        write_file(file, _sign(content))
    model_name = re.sub(r"[^a-z0-9_]+", "-", name.lower()).strip("-") or "mine"
    local_file = str(file) if isinstance(file, Path) else file.name
    logger.info("to import it into Ollama: %s", format_command(["ollama", "create", model_name, "-f", local_file]))
    return file


def build_modelfile(folder: Path, gguf_name: str) -> str:
    """Returns the Modelfile for a model's GGUF file. Raises ModelError if it can't express the chat template."""
    if not _is_quotable(gguf_name):
        raise ModelError(repr(gguf_name), "is a name that Ollama can't read.", "Choose another name.")
    tokenizer = load_tokenizer(str(folder))
    go_template = "{{ .Prompt }}"  # a model without a chat template continues plain text
    system = ""
    stops = [tokenizer.eos_token]
    if tokenizer.chat_template:
        template = ChatTemplate(tokenizer, "the chat template")
        layout = _find_layout(template, folder, tokenizer.bos_token if adds_bos(tokenizer) else "")
        go_template = _format_go_template(layout)
        system = layout.default_system
        stops += template.get_end_tokens()

    commands = [("FROM", f"./{gguf_name}"), ("TEMPLATE", go_template), ("SYSTEM", system)]
    commands += [("PARAMETER stop", stop) for stop in dict.fromkeys(stops)]
    # Leaving out an unquotable system prompt changes nothing, since it's the template's default too.
    lines = [f"{command} {_quote(text)}\n" for command, text in commands if text and _is_quotable(text)]
    return "".join([*lines, "PARAMETER repeat_penalty 1\n"])  # Ollama's 1.1 would penalize JSON keys and copied text


def _find_layout(template: ChatTemplate, folder: Path, added_bos: str) -> PromptLayout:
    """Returns the layout on the day of training, without the start token that Ollama adds itself."""
    date = find_record(folder).date
    options = {"strftime_now": date.isoformat()} if date else {}

    def render(messages: list[dict[str, str]]) -> str:
        return template.render_prompt({"messages": messages, "chat_template_kwargs": options}).removeprefix(added_bos)

    layout = derive_layout(render)
    if layout is None:
        problem = "changes or moves messages in a way that raylm can't translate."
        raise ModelError(template.name, problem, "Run the file with llama.cpp, or write Ollama's TEMPLATE yourself.")
    return layout


def _format_go_template(layout: PromptLayout) -> str:
    return _GO_TEMPLATE.substitute({name: _to_go_string(text) for name, text in asdict(layout).items()})


def _to_go_string(text: str) -> str:
    literal = json.dumps(text, ensure_ascii=False)
    return "".join(letter if letter.isprintable() else f"\\U{ord(letter):08x}" for letter in literal)


def _is_quotable(text: str) -> bool:
    """Returns whether Ollama would read a value unchanged. It has no escapes, and drops invisible characters."""
    return '"""' not in text and re.sub("[\n\t]", "", text).isprintable()


def _quote(text: str) -> str:
    return f'"""{text}"""' if re.search('["\n]', text) else f'"{text}"'


def _sign(content: bytes) -> bytes:
    return content + _SIGNATURE + hashlib.sha256(content).hexdigest()[:16].encode() + b"\n"


def _is_unedited(signed: bytes) -> bool:
    return signed == _sign(signed.rpartition(_SIGNATURE)[0])
