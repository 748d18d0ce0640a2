"""Messages stay unchanged, and say what the form or a request calls their settings."""

import pytest

from raylm.ui.fine_tuning.fields import add_form_labels, add_request_fields


@pytest.mark.parametrize(
    ("message", "addition"),
    [
        (
            "Raise max_seq_len or change data.truncation.",
            " In the form, max_seq_len is “Max sequence length”.",
        ),
        (
            "Set method=full and compile=false, not x=1.",
            " In the form, method is “Method”.",
        ),
        ("Set lora.rank=4, or lora.rank=2.", " In the form, lora.rank is “LoRA rank”."),
        ("Use {path: a.csv, columns: {prompt: q}}.", " In the form, columns is the role you choose for each column."),
        ("data.train.csv: has 0.5 columns, like a/data.eval and 'run.seed'.", ""),
        ("max_steps/a.csv: has no column agent_reply, unlike num_epochs.csv.", ""),
        ("If you trust that code, run `raylm explain a --trust-remote-code`.", ""),
    ],
)
def test_labels_follow_the_message(message: str, addition: str) -> None:
    assert add_form_labels(message) == message + addition


def test_a_failed_run_can_continue_on_the_command_line() -> None:
    command = "raylm train run.yaml resume=auto"
    assert add_form_labels("Set compile=false.", resume_command=command).endswith(command)
    assert command not in add_form_labels("Set method=lora.", resume_command=command)


def test_the_api_gets_its_own_names() -> None:
    assert add_request_fields("Set method=qlora.").endswith("qlora. In a request, method is recipe.")
    assert add_request_fields("Raise max_seq_len.") == "Raise max_seq_len."


def test_resuming_does_not_need_the_command_line() -> None:
    advice = "Free up disk space, then continue with output=runs/a resume=auto."
    assert "Resume button" in add_form_labels(advice)
    assert "/resume" in add_request_fields(advice)
    assert "command line" not in add_form_labels(advice) + add_request_fields(advice)
