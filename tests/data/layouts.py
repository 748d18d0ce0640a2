"""Rows in the layouts of popular datasets, with their quirks, and the conversation that a client would have instead."""

import json
from dataclasses import dataclass
from typing import Any

from tests.data.support import bot, call, result, user


@dataclass(frozen=True)
class Layout:
    """messages, tools: the client's view of the row; for a pair, its chosen side."""

    row: dict[str, Any]
    messages: list[dict[str, Any]]
    tools: list[dict[str, Any]] | None = None


QUESTION = "When is high tide?"
ANSWER = "At noon."
TURN = [user(QUESTION), bot(ANSWER)]
HISTORY = "\n\nHuman: Hello.\n\nAssistant: Ahoy.\n\nAssistant: Ask away.\n\nHuman: When is high tide?\n\nAssistant:"
TURNS = [user("Hello."), bot("Ahoy.\n\nAsk away.", train=False), *TURN]
PROPERTIES = {
    "port": {"description": "A port.", "type": "string"},
    "days": {"description": "Days ahead.", "type": "array", "items": {"type": "integer"}},
}
FUNCTION = {
    "name": "tide",
    "description": "Next high tide.",
    "parameters": {"type": "object", "properties": PROPERTIES, "required": ["port"]},
}
TOOLS = [{"type": "function", "function": FUNCTION}]
PYTHON_PARAMETERS = {
    "port": {"description": "A port.", "type": "str"},
    "days": {"description": "Days ahead.", "type": "List[int], optional"},
}
SYSTEM = {"role": "system", "content": "You work at a harbor."}
PORT = "St John's"
CALL = json.dumps({"name": "tide", "arguments": {"port": PORT}})
QUOTED_CALL = """<functioncall> {"name": "tide", "arguments": '{"port": "St John's"}'} <|endoftext|>"""
TAGGED_CALL = f"<tool_call>\n{CALL}\n</tool_call>\n"
RESULT = '{"time": "12:00"}'
TAGGED_RESULT = f"<tool_response>\n{RESULT}\n</tool_response>\n"


def hermes(*turns: str, tools: str | None = json.dumps(TOOLS)) -> dict[str, Any]:
    system = (
        f"You work at a harbor. Signatures are in <tools> </tools> tags.\n<tools>\n{TOOLS}\n</tools>\n"
        'For each function call use <tool_call> </tool_call> tags:\n<tool_call>\n{"name": <name>}\n</tool_call>\n'
    )
    texts = zip(("system", "human", "gpt", "tool", "gpt"), (system, QUESTION, *turns), strict=False)
    labels = {"category": "Sea", "subcategory": "Tides", "task": "Look up the next tide for a sailor"}
    return {"conversations": [{"from": role, "value": text} for role, text in texts], "tools": tools, **labels}


def glaive(*replies: str) -> dict[str, Any]:
    turns = [f"USER: {QUESTION}", *(f"ASSISTANT: {reply}" for reply in replies), f"FUNCTION RESPONSE: {RESULT}"]
    return {
        "system": f"SYSTEM: You work at a harbor. -\n{json.dumps(FUNCTION, indent=4)}\n\n",
        "chat": "\n\n\n".join([*turns, f"ASSISTANT: {ANSWER} <|endoftext|>", ""]),
    }


def xlam(*calls: str) -> dict[str, Any]:
    tools = json.dumps([{**FUNCTION, "parameters": PYTHON_PARAMETERS}])
    return {"id": 0, "query": QUESTION, "answers": f"[{', '.join(calls)}]", "tools": tools}


def use_tool(*ids: str, text: str = "") -> list[dict[str, Any]]:
    calls = [{**call("tide", port=PORT), "id": name} for name in ids]
    results = [{**result(RESULT), "tool_call_id": name, "name": "tide"} for name in ids]
    return [user(QUESTION), bot(text, tool_calls=calls), *results, bot(ANSWER)]


ONE_CALL = use_tool("call00000")
TWO_CALLS = use_tool("call00000", "call00001")
LAYOUTS = {
    "input, output": Layout({"input": QUESTION, "output": ANSWER}, TURN),
    "prompt, completion": Layout({"prompt": QUESTION, "completion": ANSWER}, TURN),
    "with system": Layout({"system": SYSTEM["content"], "input": QUESTION, "output": ANSWER}, [SYSTEM, *TURN]),
    "with tools": Layout({"prompt": QUESTION, "completion": f"[{CALL}]", "tools": TOOLS}, ONE_CALL[:2], TOOLS),
    "alpaca": Layout({"instruction": QUESTION, "input": "", "output": ANSWER}, TURN),
    "pair": Layout({"prompt": QUESTION, "chosen": ANSWER, "rejected": "No."}, TURN),
    "hh-rlhf": Layout({"chosen": f"{HISTORY} {ANSWER}", "rejected": f"{HISTORY} No."}, TURNS),
    "hh-rlhf, prompt": Layout({"prompt": HISTORY, "chosen": f" {ANSWER}", "rejected": " No."}, TURNS),
    "hh-rlhf, sft": Layout({"prompt": HISTORY, "response": f" {ANSWER}"}, TURNS),
    "hh-rlhf, kto": Layout({"prompt": HISTORY, "completion": f" {ANSWER}", "label": True}, TURNS),
    "hermes": Layout(hermes(TAGGED_CALL, TAGGED_RESULT, ANSWER), [SYSTEM, *ONE_CALL], TOOLS),
    "hermes, parallel": Layout(hermes(TAGGED_CALL * 2, TAGGED_RESULT * 2, ANSWER), [SYSTEM, *TWO_CALLS], TOOLS),
    "hermes, extraction": Layout(
        hermes(r"""<tool_call>\n{"arguments": {'port': "St John's", "name": "tide"}}\n</tool_call>""", tools="null"),
        [SYSTEM, *ONE_CALL[:2]],
        TOOLS,
    ),
    "xlam": Layout(xlam(CALL), ONE_CALL[:2], TOOLS),
    "xlam, parallel": Layout(xlam(CALL, CALL), TWO_CALLS[:2], TOOLS),
    "glaive": Layout(glaive(QUOTED_CALL), [SYSTEM, *ONE_CALL], TOOLS),
    "glaive, lead-in": Layout(
        glaive("One moment. <|endoftext|>", QUOTED_CALL.replace("n's", r"n\'s")),
        [SYSTEM, *use_tool("call00000", text="One moment.")],
        TOOLS,
    ),
}
