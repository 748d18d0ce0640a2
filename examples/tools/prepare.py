"""Turns Snips' voice requests (arXiv:1805.10190, CC0) into conversations with tool calls, in the current folder.

    python prepare.py [FOLDER_WITH_THE_JSON_FILES]

train.jsonl and pool.jsonl come from the dataset's training split, and test.jsonl from its validation split. Snips has
no tool results, so those are made up, and so are the replies.
"""

import json
import random
import sys
from pathlib import Path
from urllib.request import urlopen

SOURCE = "https://raw.githubusercontent.com/sonos/nlu-benchmark/master/2017-06-custom-intent-engines"
CALL_ROWS = {"train": 150, "pool": 40, "test": 30}
REFUSAL_ROWS = {"train": 50, "pool": 10, "test": 10}
REFUSALS = {
    "AddToPlaylist": "I can't edit playlists.",
    "BookRestaurant": "I can't book tables.",
    "SearchScreeningEvent": "I can't look up films.",
}
PLACES = ("city", "state", "country", "geographic_poi")
DIGITS = {word: str(number) for number, word in enumerate(("zero", "one", "two", "three", "four", "five", "six"))}


def define_tool(name, description, **types):
    """Returns a tool whose first argument is required."""
    properties = {argument: {"type": kind} for argument, kind in types.items()}
    parameters = {"type": "object", "properties": properties, "required": list(types)[:1]}
    return {"type": "function", "function": {"name": name, "description": description, "parameters": parameters}}


TOOLS = [
    define_tool("get_weather", "Get a forecast.", place="string", time="string"),
    define_tool("play_music", "Play an artist.", artist="string"),
    define_tool("rate_book", "Rate a book.", title="string", rating="integer"),
]


def find_call(intent, slots):
    """Returns a request's tool and arguments, or None if the tools can't express it."""
    places = [slots[name] for name in PLACES if name in slots]
    if intent == "GetWeather" and len(places) == 1:
        time = {"time": slots["timeRange"]} if "timeRange" in slots else {}
        return {"name": "get_weather", "arguments": {"place": places[0], **time}}
    if intent == "PlayMusic" and "artist" in slots:
        return {"name": "play_music", "arguments": {"artist": slots["artist"]}}
    if intent == "RateBook" and "object_name" in slots:
        rating = slots["rating_value"].lower()
        arguments = {"title": slots["object_name"], "rating": int(DIGITS.get(rating, rating))}
        return {"name": "rate_book", "arguments": arguments}
    return None


def read_conversations(split, intent):
    """Yields the conversations that end with the assistant's first turn."""
    name = f"{split}_{intent}.json"
    content = Path(sys.argv[1], name).read_bytes() if len(sys.argv) > 1 else urlopen(f"{SOURCE}/{intent}/{name}").read()
    for row in json.loads(content.decode(errors="replace"))[intent]:
        request = {"role": "user", "content": "".join(part["text"] for part in row["data"]).strip()}
        slots = {part["entity"]: part["text"].strip() for part in row["data"] if "entity" in part}
        if intent in REFUSALS:
            yield [request, {"role": "assistant", "content": REFUSALS[intent]}]
        elif call := find_call(intent, slots):
            yield [request, {"role": "assistant", "tool_calls": [{"type": "function", "function": call}]}]


def add_result(messages, intent, draws):
    """Continues a conversation with the tool's result, and the assistant's reply to it."""
    result, reply = "ok", "Done."
    if intent == "GetWeather":
        result = draws.choice(["sun", "rain", "snow", "fog", "wind", "clouds"])
        reply = f"Expect {result}."
    messages += [{"role": "tool", "content": result}, {"role": "assistant", "content": reply}]


if __name__ == "__main__":
    draws = random.Random(0)
    files = {name: [] for name in CALL_ROWS}
    for intent in ("GetWeather", "PlayMusic", "RateBook", *REFUSALS):
        counts = REFUSAL_ROWS if intent in REFUSALS else CALL_ROWS
        conversations = list(read_conversations("train", intent))
        train = conversations[: counts["train"]]
        for messages in train[::3] if intent not in REFUSALS else ():
            add_result(messages, intent, draws)
        files["train"] += train
        files["pool"] += conversations[len(train) :][: counts["pool"]]
        files["test"] += list(read_conversations("validate", intent))[: counts["test"]]
    for name, conversations in files.items():
        draws.shuffle(conversations)
        lines = [json.dumps({"messages": messages, "tools": TOOLS}) + "\n" for messages in conversations]
        Path(f"{name}.jsonl").write_text("".join(lines))
    Path("tools.json").write_text(json.dumps(TOOLS, indent=2))
