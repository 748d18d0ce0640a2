"""Whether a call fits the tools that were offered."""

import pytest

from raylm.data.formats.tool_calls import find_misfit
from raylm.data.schema import parse_tool_calls, parse_tools

RATING = {
    "type": "object",
    "properties": {"title": {"type": "string"}, "stars": {"type": "integer"}},
    "required": ["title"],
}


@pytest.mark.parametrize(
    ("tool", "arguments", "kind"),
    [
        ({"name": "rate", "parameters": RATING}, '{"title": "Emma", "stars": 5.0}', None),
        ({"name": "rank", "parameters": RATING}, '{"title": "Emma"}', "unknown tool"),
        ({"name": "rate", "parameters": RATING}, '{"title": "Emma", "stars": "five"}', "schema"),
        ({"name": "rate", "parameters": RATING}, '{"stars": 5}', "schema"),
        ({"name": "rate", "parameters": RATING}, '{"title": "Emma", "year": 1815}', "schema"),
        ({"name": "rate", "parameters": RATING | {"additionalProperties": True}}, '{"title": "", "year": 1}', None),
        ({"name": "rate"}, "{}", None),
        ({"name": "rate", "parameters": {"type": "dict"}}, '{"a": 1}', None),
        ({"name": "rate", "parameters": {"$ref": "other.json"}}, '{"a": 1}', None),
        ("You can rate books.", "{}", None),
    ],
)
def test_a_call_is_checked_as_far_as_its_tool_allows(tool, arguments, kind):
    (call,) = parse_tool_calls([{"name": "rate", "arguments": arguments}], "row")
    misfit = find_misfit(call, parse_tools([tool]))
    assert (misfit and misfit.kind) == kind
