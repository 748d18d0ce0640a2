"""A calculator that the model can call: the environment of examples/alignment/tools.yaml."""

import operator
import re
from typing import Any

_SIGNS = {"+": operator.add, "-": operator.sub, "*": operator.mul}


class Calculator:
    """Rewards the right number as the final answer."""

    def reset(self, prompt: Any, answer: int) -> None:
        """Gets the dataset row."""
        self._expected = answer
        self._answer = ""

    def calculate(self, expression: str) -> str:
        """Calculates.

        Args:
            expression: Two numbers with +, - or * between them, such as 12 * 7.
        """
        parts = re.fullmatch(r"\s*(-?\d+)\s*([-+*])\s*(-?\d+)\s*", expression)
        return str(_SIGNS[parts[2]](int(parts[1]), int(parts[3]))) if parts else "Write it like this: 12 * 7"

    def step(self, text: str) -> None:
        """Gets a completion without a tool call. Returning a text would continue the conversation."""
        self._answer = text

    def get_reward(self) -> float:
        """Returns 1 for the right number."""
        return float(re.findall(r"-?\d+", self._answer) == [str(self._expected)])
