"""What a row is parsed into, whatever its format."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, cast

from raylm.data.formats.answers import FirstAnswer
from raylm.data.schema import MESSAGE_LISTS

RowValue = str | tuple[str, str] | tuple[list[int], list[int]] | Mapping[str, Any]
"""A parsed row's value. The type depends on the row's kind."""


@dataclass(slots=True)
class ParsedRow:
    """A parsed row.

    Attributes:
        kind: Decides what `value` is:
            - `text`: a string
            - `text2text`: (input, output)
            - `tokens`: (input_ids, labels)
            - `conversation`: a Conversation
            - `image_text`: a Conversation whose messages have `images`
            - `preference`: {"prompt", "chosen", "rejected"} as messages, and optionally "margin"
            - `kto`: {"prompt", "completion"} as messages, and "label"
            - `ranked`: {"input", "outputs": [text]}
            - `scored`: {"input", "outputs": [(score, text)]}
        value: The content. `text`, `text_pair`, `tokens` and `fields` return it with its exact type.
        ignored_keys: Unused keys of its messages.
        ignored_columns: Unused keys of the row itself.
        empty: Column of a prompt or completion without text, such as an empty cell of a CSV file.
        has_text_prompt: Whether its prompt is a text and not messages, so that it may already have a chat template.
        may_be_chat: Whether it's a `text2text` row that nobody declared as such. A chat template makes it one turn.
        add_eos: False for a `text` row that stops in the middle of its document, and so gets no end token.
        document_hash: Shared by the `text` rows of one document, which are held out together.
    """

    kind: str
    value: RowValue
    ignored_keys: tuple[str, ...] = ()
    ignored_columns: tuple[str, ...] = ()
    empty: str = ""
    has_text_prompt: bool = field(default=False, compare=False)
    may_be_chat: bool = field(default=False, compare=False)
    add_eos: bool = True
    document_hash: str = ""

    @property
    def text(self) -> str:
        """The value of a `text` row."""
        assert isinstance(self.value, str), self.kind
        return self.value

    @property
    def text_pair(self) -> tuple[str, str]:
        """Input and output of a `text2text` row."""
        assert self.kind == "text2text", self.kind
        return cast("tuple[str, str]", self.value)

    @property
    def tokens(self) -> tuple[list[int], list[int]]:
        """Input ids and labels of a `tokens` row."""
        assert self.kind == "tokens", self.kind
        return cast("tuple[list[int], list[int]]", self.value)

    @property
    def fields(self) -> Mapping[str, Any]:
        """The value of a row of any other kind."""
        assert isinstance(self.value, dict), self.kind
        return self.value

    def find_prompt_and_completion(self) -> tuple[str, str] | None:
        """Returns the two texts of a row that has nothing else, or None. Rows that are written as messages don't
        count."""
        if self.kind == "text2text":
            return self.text_pair
        if self.kind != "conversation" or not self.has_text_prompt or self.fields.keys() != {"messages"}:
            return None
        messages = self.fields["messages"]
        if len(messages) != 2 or not messages[0].keys() == messages[1].keys() == {"role", "content"}:
            return None
        return messages[0]["content"], messages[1]["content"]

    @property
    def other_answers(self) -> tuple[str, ...]:
        """The answers that the row accepts besides its completion."""
        if self.kind == "text2text":
            completion = self.text_pair[1]
        elif self.kind in ("conversation", "image_text"):
            completion = self.fields["messages"][-1]["content"]
        else:
            return ()
        return completion.others if isinstance(completion, FirstAnswer) else ()

    @property
    def omitted(self) -> list[str]:
        """Descriptions of the keys that are not used."""
        keys = [f"the message key {key}" for key in self.ignored_keys]
        return [*keys, *map(describe_column, self.ignored_columns)]

    @property
    def has_images(self) -> bool:
        """Whether any of the row's messages has images."""
        if not isinstance(self.value, dict):
            return False
        for key in MESSAGE_LISTS:
            for message in self.value.get(key, ()):
                if "images" in message:
                    return True
        return False


def describe_column(name: str) -> str:
    """Returns the entry of an unused column in `ParsedRow.omitted`."""
    return f"the column {name}"
