"""Assistant turns are trained in the form in which they are generated, with any chat template."""

import copy
from typing import Any

import pytest

from raylm.data.problems import RowProblem
from raylm.data.templates.chat import ChatTemplate
from raylm.data.templates.jinja import JinjaRenderer
from raylm.data.templates.resolve import load_chat_template
from raylm.errors import ModelError
from tests.data.support import bot, call, result, user

CHAT = [
    {"role": "user", "content": "hello"},
    {"role": "assistant", "content": " yes\nand "},
    {"role": "user", "content": "who?"},
    {"role": "assistant", "content": "the answer"},
]
TOOLS = [{"type": "function", "function": {"name": "add", "description": "Adds.", "parameters": {"type": "object"}}}]


def _with(tokenizer: Any, template: Any) -> Any:
    other = copy.deepcopy(tokenizer)
    other.chat_template = template
    return other


def _template(tokenizer: Any, jinja: Any = None, **options: Any) -> ChatTemplate:
    return load_chat_template("auto", _with(tokenizer, jinja) if jinja else tokenizer, "m", options)


def _shown(template: ChatTemplate, messages: list[Any], **more: Any) -> list[str]:
    """Returns each sequence as text, with brackets around the trained parts."""
    sequences = template.render({"messages": messages, **more}).sequences
    return ["".join(f"[{s.text}]" if s.loss else s.text for s in sequence) for sequence in sequences]


def _trained(template: ChatTemplate, messages: list[Any], **more: Any) -> list[list[str]]:
    """Returns the trained text of each sequence."""
    sequences = template.render({"messages": messages, **more}).sequences
    return [[segment.text for segment in sequence if segment.loss] for sequence in sequences]


def test_loss_is_on_assistant_turns_and_their_end_token(tokenizer: Any) -> None:
    template = _template(tokenizer)
    (segments,) = template.render({"messages": CHAT}).sequences
    text = "".join(segment.text for segment in segments)
    assert text == tokenizer.apply_chat_template(CHAT, tokenize=False)
    assert [segment.text for segment in segments if segment.loss] == [" yes\nand <|im_end|>", "the answer<|im_end|>"]
    assert template.get_end_tokens() == ["<|im_end|>"]


def test_a_default_system_prompt_and_stripping_are_followed(tokenizer: Any) -> None:
    """The template needs no generation tags."""
    jinja = (
        "{% if messages[0].role != 'system' %}<|im_start|>system\nBe kind.<|im_end|>\n{% endif %}"
        "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content | trim }}<|im_end|>\n{% endfor %}"
        "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
    )
    template = _template(tokenizer, jinja)
    assert _trained(template, CHAT) == [["yes\nand<|im_end|>", "the answer<|im_end|>"]]
    assert _shown(template, CHAT)[0].startswith("<|im_start|>system\nBe kind.")


def test_the_end_token_may_differ_from_eos(tokenizer: Any) -> None:
    other = copy.deepcopy(tokenizer)
    other.eos_token = "<|endoftext|>"
    assert _template(other).get_end_tokens() == ["<|im_end|>"]


TURNS = (
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}END{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)


@pytest.mark.parametrize(
    ("end", "trained"),
    [
        ("<|im_end|>\n", [["a<|im_end|>", "b<|im_end|>"]]),
        # The next turn begins with the token that ended this one (GLM).
        ("", [["a<|im_start|>", "b<|im_start|>"]]),
        # The conversation ends with one more token than a turn (Phi).
        (
            "<|im_end|>\n{{ '<|endoftext|>' if loop.last and not add_generation_prompt }}",
            [["a<|im_end|>", "b<|im_end|>"]],
        ),
        # The last turn ends with another token than the earlier ones, and only this one stops a server (gpt-oss).
        ("{{ '<|endoftext|>' if loop.last else '<|im_end|>' }}", [["a<|endoftext|>"], ["b<|endoftext|>"]]),
    ],
)
def test_an_assistant_turn_ends_with_the_token_that_stops_a_server(tokenizer: Any, end: str, trained: Any) -> None:
    template = _template(tokenizer, TURNS.replace("END", end))
    assert _trained(template, [user("q"), bot("a"), user("r"), bot("b")]) == trained


def test_an_assistant_turn_is_whole_if_its_prompt_is_rendered_differently(tokenizer: Any) -> None:
    """Mistral Nemo shows the system prompt in the last message, if this is a user turn."""
    jinja = (
        "{% for m in messages[1:] %}{{ '[INST]' + (messages[0].content if loop.last else '') + m.content + '[/INST]' "
        "if m.role == 'user' else m.content + '<|im_end|>' }}{% endfor %}"
    )
    chat = [{"role": "system", "content": "Be brief."}, user("q"), bot("Vx5 a"), user("r"), bot("Vienna")]
    assert _trained(_template(tokenizer, jinja), chat) == [["Vx5 a<|im_end|>"], ["Vienna<|im_end|>"]]


@pytest.mark.parametrize(
    ("jinja", "trained"),
    [
        # The prompt ends with the user's turn (Mistral, Llama 2).
        (
            "{% for m in messages %}{{ '[INST] ' + m.content + ' [/INST]' if m.role == 'user' else ' ' + m.content + "
            "'<|im_end|>' }}{% endfor %}",
            [" a<|im_end|>", " b<|im_end|>"],
        ),
        # The conversation ends with one more token than a prompt (Phi).
        (
            TURNS.replace("END", "<|im_end|>\n") + "{{ '<|endoftext|>' if not add_generation_prompt }}",
            ["a<|im_end|>", "b<|im_end|>"],
        ),
        # Earlier turns end with another token than the last one (gpt-oss).
        (
            TURNS.replace("END", "{{ '<|endoftext|>' if loop.last and m.role == 'assistant' else '<|im_end|>' }}"),
            ["a<|im_end|>", "b<|endoftext|>"],
        ),
    ],
)
def test_the_assistant_turns_of_a_rendered_conversation_are_found(
    tokenizer: Any, jinja: str, trained: list[str]
) -> None:
    other = _with(tokenizer, jinja)
    text = other.apply_chat_template([user("q"), bot("a"), user("r"), bot("b")], tokenize=False)
    segments = _template(other).split_rendered(text)
    assert "".join(segment.text for segment in segments) == text
    assert [segment.text for segment in segments if segment.loss] == trained
    assert not _template(other).split_rendered("Just a text.")


def test_an_assistant_turn_without_an_end_token_gets_one(tokenizer: Any) -> None:
    """Otherwise the model would never learn to stop."""
    jinja = (
        "{% for m in messages %}{{ 'Q: ' if m.role == 'user' else 'A: ' }}{{ m.content }}\n{% endfor %}"
        "{% if add_generation_prompt %}A:{% endif %}"
    )
    template = _template(tokenizer, jinja)
    assert _shown(template, [user("q"), bot("a"), user("r"), bot("b")]) == [
        "Q: q\nA:[ a<|im_end|>]",
        "Q: q\nA: a\nQ: r\nA:[ b<|im_end|>]",
    ]
    assert template.get_end_tokens() == ["<|im_end|>"]


THINKING = (
    "{% set q = namespace(last=-1) %}{% for m in messages %}{% if m.role == 'user' %}{% set q.last = loop.index0 %}"
    "{% endif %}{% endfor %}{% for m in messages %}<|im_start|>{{ m.role }}\n{% set c = m.content %}"
    "{% set t = m.reasoning_content or '' %}{% if '</think>' in c %}"
    "{% set t = c.split('</think>')[0][7:].strip('\\n') %}{% set c = c.split('</think>')[1].lstrip('\\n') %}{% endif %}"
    "{% if m.role == 'assistant' and loop.index0 > q.last %}<think>\n{{ t }}\n</think>\n\n{% endif %}{{ c }}"
    "<|im_end|>\n{% endfor %}{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
OPENS = THINKING.replace("<|im_start|>assistant\n{% endif %}", "<|im_start|>assistant\n<think>\n{% endif %}")


@pytest.mark.parametrize("jinja", [THINKING, OPENS])
@pytest.mark.parametrize("apart", [True, False])
def test_thinking_that_later_prompts_drop_is_trained_in_its_own_sequence(
    tokenizer: Any, jinja: str, apart: bool
) -> None:
    template = _template(tokenizer, jinja)
    first = bot("yes", reasoning="hm") if apart else bot("<think>\nhm\n</think>\n\nyes")
    opened = "<think>\n" if jinja is OPENS else ""
    prompt = "<|im_start|>user\na<|im_end|>\n<|im_start|>assistant\n"
    written = "<think>\n".removeprefix(opened)
    assert _shown(template, [user("a"), first, user("b"), bot("no")]) == [
        f"{prompt}{opened}[{written}hm\n</think>\n\nyes<|im_end|>]",
        f"{prompt}yes<|im_end|>\n<|im_start|>user\nb<|im_end|>\n<|im_start|>assistant\n{opened}"
        f"[{written}\n</think>\n\nno<|im_end|>]\n",
    ]


@pytest.mark.parametrize(
    ("shows", "answer", "trained"),
    [
        # The template shows thinking only if there is some: the model closes the block that the prompt opens.
        (
            "{% if m.reasoning_content %}<think>\n{{ m.reasoning_content }}\n</think>\n\n{% endif %}",
            bot("no"),
            "\n</think>\n\nno",
        ),
        # The template does not support thinking: the turn's text between the tags is trained after the prompt.
        ("", bot("<think>\nhm\n</think>\n\nno"), "hm\n</think>\n\nno"),
        ("", bot("no"), "\n</think>\n\nno"),
    ],
)
def test_an_assistant_turn_continues_a_prompt_that_opens_thinking(
    tokenizer: Any, shows: str, answer: Any, trained: str
) -> None:
    """Each of these templates renders the turn without the <think> at the end of its prompt."""
    content = "{{ m.content.split('</think>')[-1].lstrip('\\n') }}"
    jinja = TURNS.replace("{{ m.content }}END", f"{shows}{content}<|im_end|>\n")
    jinja = jinja.replace("assistant\n{% endif", "assistant\n<think>\n{% endif")
    assert _trained(_template(tokenizer, jinja), [user("a"), answer]) == [[trained + "<|im_end|>"]]


CLOSES = "<think>\n\n</think>\n\n"
THINKS = "{% if m.reasoning %}<think>\n{{ m.reasoning }}\n</think>\n\n{% endif %}"


@pytest.mark.parametrize(
    ("asks", "shows", "answer", "trained"),
    [
        # The turn begins like the header, or with the last character of the header (Apriel, Gemma 4).
        ("Here are my steps:\n", "", bot("Here it is"), "Here it is"),
        ("<think>", "", bot("> quote"), "\n</think>\n\n> quote"),
        # The prompt has an empty thinking block, the turn has one with thinking (Qwen3.5 in its small sizes).
        (CLOSES, THINKS, bot("yes", reasoning="hm"), "<think>\nhm\n</think>\n\nyes"),
        # The template closes the block of the prompt, and the text of the turn opens it again.
        ("<think>", "{{ m.reasoning }}</think>", bot("<think>hm</think>yes"), "hm</think>yes"),
    ],
)
def test_an_assistant_turn_is_complete_after_a_prompt_that_its_rendering_lacks(
    tokenizer: Any, asks: str, shows: str, answer: Any, trained: str
) -> None:
    shown = f"{{% if m.role == 'assistant' %}}{shows}{{% endif %}}{{{{ m.content }}}}<|im_end|>"
    jinja = TURNS.replace("{{ m.content }}END", shown).replace("assistant\n{% endif", f"assistant\n{asks}{{% endif")
    exact = _template(tokenizer, jinja)._turn_renderer.render_sequences([user("a"), answer], None, {})
    assert [one.text[start:end] for one in exact for start, end, _ in one.spans] == [trained + "<|im_end|>"]


def test_an_assistant_turn_that_closes_thinking_follows_an_empty_block(tokenizer: Any) -> None:
    """DeepSeek V3.2 after tool results: the prompt and the turn have only white space in common."""
    jinja = (
        "{% for m in messages %}{{ '\n\n</think>' if m.role == 'assistant' }}{{ m.content }}<|im_end|>{% endfor %}"
        "{{ '\n\n<think></think>' if add_generation_prompt }}"
    )
    assert _shown(_template(tokenizer, jinja), [user("a"), bot("b")]) == ["a<|im_end|>\n\n<think></think>[b<|im_end|>]"]


def test_a_template_for_images_shows_text_as_apply_chat_template_does(tokenizer: Any) -> None:
    """Some templates accept lists of parts, but print the list itself for a system message."""
    jinja = (
        "{% for m in messages %}<|im_start|>{{ m.role }}\n{% if m.content is string or m.role == 'system' %}"
        "{{ m.content | trim }}{% else %}{% for part in m.content %}"
        "{{ '<image>' if part.type == 'image' else part.text }}{% endfor %}{% endif %}<|im_end|>\n{% endfor %}"
    )
    chat = [{"role": "system", "content": "Be kind."}, *CHAT[:2]]
    template = _template(tokenizer, jinja)
    (shown,) = _shown(template, chat)
    assert shown.replace("[", "").replace("]", "") == _with(tokenizer, jinja).apply_chat_template(chat, tokenize=False)


def test_thinking_is_refused_if_the_settings_ask_for_none(tokenizer: Any) -> None:
    jinja = TURNS.replace("{{ m.content }}END", THINKS + "{{ m.content }}<|im_end|>")
    opened = "{% if enable_thinking is false %}" + CLOSES + "{% endif %}{% endif"
    template = _template(tokenizer, jinja.removesuffix("{% endif %}") + opened + " %}")
    chat = {"messages": [user("a"), bot("yes", reasoning="hm")]}
    assert template.render(chat).sequences
    with pytest.raises(RowProblem, match="its prompt asks for a completion without"):
        template.render({**chat, "chat_template_kwargs": {"enable_thinking": False}})


def test_the_template_gets_thinking_under_the_name_it_reads(tokenizer: Any) -> None:
    for name in ("reasoning", "reasoning_content", "thinking"):
        template = _template(
            tokenizer, TURNS.replace("{{ m.content }}END", f"{{{{ m.{name} }}}}|{{{{ m.content }}}}<|im_end|>")
        )
        assert _trained(template, [user("a"), bot("yes", reasoning="hm")]) == [["hm|yes<|im_end|>"]]


CALLS = (
    "{% for t in tools or [] %}{{ t | tojson }}{% endfor %}"
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}{% for c in m.tool_calls or [] %}"
    "<call>{{ c.id }} {{ c.function.name }} {{ c.function.arguments | tojson }}</call>{% endfor %}<|im_end|>\n"
    "{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
CALLING = [user("1 + 2?"), bot("", tool_calls=[{**call("add", city="Orléans"), "id": "c1"}]), result("3"), bot("done")]


def test_calls_are_trained_with_their_arguments_and_ids(tokenizer: Any) -> None:
    trained = [['<call>c1 add {"city": "Orléans"}</call><|im_end|>', "done<|im_end|>"]]
    assert _trained(_template(tokenizer, CALLS), CALLING, tools=TOOLS) == trained


@pytest.mark.parametrize(
    ("jinja", "messages", "dropped"),
    [
        (CALLS.replace("{% for c in m.tool_calls or [] %}", "{% for c in [] %}"), CALLING, "a tool call"),
        (
            CALLS.replace("{{ m.content }}", "{{ '' if m.role == 'tool' else m.content }}"),
            CALLING,
            "a tool result",
        ),
        (CALLS, [user("a"), bot("yes", reasoning="hm")], "an assistant turn's thinking"),
        (
            CALLS.replace("in messages", "in messages if m.role != 'system'"),
            [{"role": "system", "content": "S"}, *CHAT],
            "the system prompt",
        ),
    ],
)
def test_a_row_that_the_template_would_shorten_is_refused(
    tokenizer: Any, jinja: str, messages: list[Any], dropped: str
) -> None:
    with pytest.raises(RowProblem, match=f"of m drops {dropped}. Set template=\\w+, which supports"):
        _template(tokenizer, jinja).render({"messages": messages})


def test_what_a_server_would_not_show_either_is_counted(tokenizer: Any) -> None:
    """The tools, and thinking that is part of the turn's text."""
    assert _template(tokenizer).render({"messages": CHAT, "tools": TOOLS}).dropped.startswith("the list of tools")
    cuts = TURNS.replace("{{ m.content }}END", "{{ m.content.split('</think>')[-1] }}<|im_end|>")
    thinks = [user("a"), bot("<think>hm</think>yes")]
    assert _template(tokenizer, cuts).render({"messages": thinks}).dropped.startswith("an assistant turn's thinking")
    assert not _template(tokenizer).render({"messages": thinks}).dropped


def test_tool_results_in_user_messages_are_no_user_turns(tokenizer: Any) -> None:
    """After tool results, Qwen3.5 keeps earlier thinking, so both assistant turns are in one sequence."""
    jinja = THINKING.replace("m.role == 'user'", "m.role == 'user' and not m.content.startswith('<tool_response>')")
    messages = [user("a"), bot("b"), user("<tool_response>3</tool_response>"), bot("c"), user("d"), bot("e")]
    block = "<think>\n\n</think>\n\n"
    assert _trained(_template(tokenizer, jinja), messages) == [
        [f"{block}b<|im_end|>", f"{block}c<|im_end|>"],
        [f"{block}e<|im_end|>"],
    ]


def test_options_reach_the_template_and_are_defaults_of_the_export(tokenizer: Any) -> None:
    jinja = TURNS.replace("END", "{{ mode }}<|im_end|>")
    template = _template(tokenizer, jinja, mode="slow", enable_thinking=False)
    assert _trained(template, CHAT[:2]) == [[" yes\nand slow<|im_end|>"]]
    assert _trained(template, CHAT[:2], chat_template_kwargs={"mode": "fast"}) == [[" yes\nand fast<|im_end|>"]]
    exported = _with(tokenizer, template.to_jinja())
    assert "and slow<" in exported.apply_chat_template(CHAT[:2], tokenize=False)
    assert "and fast<" in exported.apply_chat_template(CHAT[:2], tokenize=False, mode="fast")


def test_an_exported_template_writes_the_current_date(tokenizer: Any) -> None:
    jinja = TURNS.replace("END", "{{ strftime_now('%d %b %Y') }}<|im_end|>")
    template = _template(tokenizer, jinja, strftime_now="2026-07-04")
    assert _trained(template, CHAT[:2]) == [[" yes\nand 04 Jul 2026<|im_end|>"]]
    assert template.to_jinja() == jinja


def test_unknown_variables_of_rows_are_counted(tokenizer: Any) -> None:
    """Datasets for several models have variables that only some templates know."""
    row = {"messages": CHAT, "chat_template_kwargs": {"xml_tools": ""}}
    assert _template(tokenizer).render(row).dropped == "the variable xml_tools, which the chat template drops"


def test_the_memory_for_variables_of_rows_is_limited(tokenizer: Any) -> None:
    template = _template(tokenizer)
    for day in range(600):
        template.render({"messages": CHAT[:2], "chat_template_kwargs": {"date": day}})
    assert template._cached_find_dropped.cache_info().currsize < 600


def test_servers_accept_the_options_of_an_exported_template(tokenizer: Any) -> None:
    """vLLM passes only variables that it finds in the template."""
    from vllm.renderers.hf import resolve_chat_template_kwargs

    jinja = "{{ 'Think.' if enable_thinking }}" + tokenizer.chat_template
    exported = _template(tokenizer, jinja, enable_thinking=False).to_jinja()
    asked = {"enable_thinking": True, "other": 1}
    assert resolve_chat_template_kwargs(tokenizer, exported, asked) == {"enable_thinking": True}


def test_a_template_may_refuse_a_conversation(tokenizer: Any) -> None:
    jinja = "{% if messages|length > 2 %}{{ raise_exception('too many turns') }}{% endif %}" + tokenizer.chat_template
    with pytest.raises(RowProblem, match="rejects it: too many turns"):
        _template(tokenizer, jinja).render({"messages": CHAT})


def test_a_template_that_fails_for_tools_still_trains_conversations_without_tools(tokenizer: Any) -> None:
    template = _template(tokenizer, "{% if tools %}{{ 'a'.index('b') }}{% endif %}" + tokenizer.chat_template)
    assert template.get_end_tokens() == _template(tokenizer).get_end_tokens()
    with pytest.raises(RowProblem, match="fails: ValueError: substring not found"):
        template.render({"messages": CHAT, "tools": [{"type": "function", "function": {"name": "f"}}]})


def test_the_fallback_template_needs_an_end_token(tokenizer: Any) -> None:
    base = copy.deepcopy(_with(tokenizer, None))
    assert load_chat_template("auto", base, "my-model").get_end_tokens() == [base.eos_token]
    base.eos_token = None
    with pytest.raises(ModelError, match="its tokenizer has no chat template"):
        load_chat_template("auto", base, "my-model")


@pytest.mark.parametrize(
    "jinja",
    [
        "{{ messages.append(1) }}",
        "{{ ''.__class__.__mro__ }}{{ messages.__class__.__mro__[1] }}",
        "{{ messages[0].pop('role') }}",
        "{{ '{0.__class__.__name__}'.format(messages) }}",
    ],
)
def test_templates_run_in_a_sandbox(tokenizer: Any, jinja: str) -> None:
    with pytest.raises(RowProblem, match="unsafe"):
        _template(tokenizer, jinja + tokenizer.chat_template).render({"messages": CHAT})


@pytest.mark.parametrize("add_generation_prompt", [False, True])
@pytest.mark.parametrize("tools", [None, [{"type": "function", "function": {"name": "add", "parameters": {}}}]])
@pytest.mark.parametrize(
    "jinja",
    [
        "{% set ns = namespace(n=0) %}{% for m in messages %}{% set ns.n = ns.n + 1 %}{{ ns.n }}{{ m.content }}"
        "{% endfor %}{{ bos_token }}{{ tools | tojson }}{{ documents }}{{ missing is defined }}",
        "{% macro turn(m) %}<{{ m.role }}>{{ m.content }}{{ eos_token }}{% endmacro %}{% for m in messages %}"
        "{{ turn(m) }}{% endfor %}{% if add_generation_prompt %}<assistant>{% endif %}{{ range(3) | list }}",
        "{% for m in messages %}{% if m.role == 'assistant' %}{% generation %}{{ m.content }}{% endgeneration %}"
        "{% endif %}{% endfor %}",
        {"default": "d{{ messages[0].content }}", "tool_use": "t{{ messages[0].content }}{{ tools[0].type }}"},
    ],
)
def test_rendering_is_that_of_apply_chat_template(
    tokenizer: Any, jinja: Any, tools: Any, add_generation_prompt: bool
) -> None:
    other = _with(tokenizer, jinja)
    render = JinjaRenderer(lambda listed: other.get_chat_template(None, listed), other.special_tokens_map, "m")
    for _ in range(2):  # nothing is kept from one conversation to the next
        assert render(CHAT, tools, add_generation_prompt=add_generation_prompt) == other.apply_chat_template(
            CHAT, tools=tools, tokenize=False, add_generation_prompt=add_generation_prompt
        )


def test_a_preset_whose_tokens_the_tokenizer_lacks_warns(tokenizer: Any, caplog: pytest.LogCaptureFixture) -> None:
    load_chat_template("qwen2_5", tokenizer, "m")
    assert not caplog.messages
    for _ in range(2):
        load_chat_template("llama3", tokenizer, "not-llama")
    assert caplog.text.count("not-llama has no token <|eot_id|>, which template llama3 uses") == 1


@pytest.mark.parametrize(
    ("has_system", "check", "trained"),
    [
        (False, "{{ messages[0].role }}", ["At noon."]),
        (True, "{{ messages[0].role }}", ["Hello.", "At noon."]),
        (True, "{{ raise_exception('no user') if 'user' not in messages|map(attribute='role') }}", ["At noon."]),
    ],
)
def test_a_greeting_without_a_prompt_is_only_context(
    tokenizer: Any, has_system: bool, check: str, trained: list[str]
) -> None:
    system = [{"role": "system", "content": "Be kind."}] if has_system else []
    messages = [*system, bot("Hello."), user("High tide?"), bot("At noon.")]
    (sequence,) = _template(tokenizer, check + tokenizer.chat_template).render({"messages": messages}).sequences
    assert "Hello." in "".join(segment.text for segment in sequence)
    assert [segment.text for segment in sequence if segment.loss] == [f"{text}<|im_end|>" for text in trained]


def test_a_greeting_alone_has_nothing_to_train(tokenizer: Any) -> None:
    with pytest.raises(RowProblem, match="no assistant turn that follows a prompt") as caught:
        _template(tokenizer).render({"messages": [bot("Hello."), user("High tide?")]})
    assert caught.value.reason == "no_loss"


@pytest.mark.parametrize(
    ("turn", "tokens", "preset", "start"),
    [
        (
            "<start_of_turn>{{ m.role | replace('assistant', 'model') }}\n{{ m.content }}<end_of_turn>\n",
            ["<start_of_turn>", "<end_of_turn>"],
            "gemma3",
            "<start_of_turn>user\nBe brief.\n\nhello",
        ),
        (
            "<|{{ m.role }}|>\n{{ m.content }}<|end|>\n",
            ["<|system|>", "<|user|>", "<|assistant|>", "<|end|>"],
            "phi3",
            "<|system|>\nBe brief.<|end|>",
        ),
    ],
)
def test_the_advised_preset_is_the_closest_to_the_model_s_template(
    tokenizer: Any, turn: str, tokens: list[str], preset: str, start: str
) -> None:
    other = _with(tokenizer, "{% for m in messages if m.role != 'system' %}" + turn + "{% endfor %}")
    other.add_tokens(tokens, special_tokens=True)
    messages = [{"role": "system", "content": "Be brief."}, *CHAT]
    with pytest.raises(RowProblem, match=f"Set template={preset},"):
        _shown(_template(other), messages)
    assert _shown(load_chat_template(preset, other, "m"), messages)[0].startswith(start)
