"""Settings of `raylm train` that a session gets."""

import pandas as pd
import pytest

from raylm.errors import ConfigError
from raylm.training.session_settings import load_session_config


def test_a_data_frame_is_treated_as_any_dataset(caplog: pytest.LogCaptureFixture) -> None:
    frame = pd.DataFrame([{"text": "a"}, {"text": "b"}])
    config, _ = load_session_config("model", {"data.train": frame})
    assert not config.data.train
    assert "A session does not use data.train" in caplog.text
    with pytest.raises(ConfigError, match=r"data\.eval: cannot be used in a session"):
        load_session_config("model", {"data.eval": frame})


@pytest.mark.parametrize(("objective", "expected"), [("sft", 2e-4), ("dpo", 2e-5)])
def test_the_default_rate_is_that_of_a_run(objective: str, expected: float) -> None:
    config, _ = load_session_config("model", {"training.method": "lora", "objective.name": objective})
    assert config.optimizer.learning_rate == expected
