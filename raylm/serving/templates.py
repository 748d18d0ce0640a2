"""Checks that a server's chat template, system prompt and image options match a model's or adapter's training run."""

import json

from raylm.config.serving import ModelArgs
from raylm.data.templates.final_space import restore_generation_prompt
from raylm.engines.tool_parsers import find_tokenizer_folder, read_chat_template
from raylm.models.files.export_record import ExportRecord, digest_template, find_record
from raylm.models.files.opened import open_model
from raylm.models.template_defaults import find_default_system
from raylm.utils.formatting import quote_argument


def describe_template_mismatch(args: ModelArgs, record: ExportRecord | None, where: str) -> str | None:
    """Returns a warning if the server's chat template differs from the one used to train a model or adapter."""
    if not (record and (record.template or record.system)):
        return None
    served_template = read_chat_template(args.engine, find_tokenizer_folder(args.model, args.engine))
    digests = map(digest_template, (served_template, restore_generation_prompt(served_template)))
    if record.template and record.template not in digests:
        return (
            f"{where} was trained with a different chat template from the server's, so its prompts may not match. "
            "Set template to the run's data.template, or engine.chat_template to its exported chat_template.jinja."
        )
    served_system = find_default_system(served_template)
    if served_system and open_model(args.model, args.engine.get("revision")).config.get("model_type") == "gpt_oss":
        served_system = None  # vLLM renders these chats with the Harmony library, not with the template
    if served_system == record.system:
        return None
    if record.system is None:
        return f"{where} was trained without the default system prompt that the server's chat template adds."
    return (
        f"{where} was trained with a system prompt (data.system) that the server won't add. Send it with each request."
    )


def describe_image_mismatch(args: ModelArgs, record: ExportRecord | None, where: str) -> str | None:
    """Returns a warning if the server lacks an adapter's image options. An engine has only one image processor."""
    if not (record and record.image_processor):
        return None
    base = find_record(args.model, args.engine.get("revision"))
    served = base.image_processor | (args.engine.get("mm_processor_kwargs") or {})
    if record.image_processor.items() <= served.items():
        return None
    setting = quote_argument(f"engine.mm_processor_kwargs={json.dumps(record.image_processor)}")
    return f"{where} was trained with different image processor options from the server's. Set {setting}."
