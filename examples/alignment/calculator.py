"""The environment for examples/alignment/tools.yaml: a calculator that the model can call."""

import operator
import re
from typing import Any

_SIGNS = {"+": operator.add, "-": operator.sub, "*": operator.mul}


class Calculator:
    """Rewards the right number as the final answer."""

    def reset(self, prompt: Any, answer: int) -> None:
        """Starts an episode from a dataset row."""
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
        """Handles a completion with no tool call. Returning a string would continue the conversation."""
        self._answer = text

    def get_reward(self) -> float:
        """Returns 1 for the right number."""
        return float(re.findall(r"-?\d+", self._answer) == [str(self._expected)])
