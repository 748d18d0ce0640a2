"""The flat section `objective` and the settings of each objective."""

from raylm.config.objective import OBJECTIVES, DpoSettings, ObjectiveConfig, PolicyGradientSettings


def test_the_settings_of_all_objectives_are_the_keys_of_the_section() -> None:
    used = {name for spec in OBJECTIVES.values() for name in spec.setting_names}
    assert used == ObjectiveConfig.model_fields.keys() - {"name", "teacher_revision", "teacher_trust_remote_code"}


def test_keys_that_are_set_replace_the_defaults_of_the_objective() -> None:
    assert ObjectiveConfig(name="dpo", beta=0.5).settings == DpoSettings(beta=0.5)
    dapo = ObjectiveConfig(name="dapo", dynamic_sampling=False)
    assert dapo.settings == PolicyGradientSettings(average="tokens", clip_high=0.28, mask_truncated_completions=True)
    assert dapo.policy_gradient == dapo.settings
    assert ObjectiveConfig(name="online_dpo").policy_gradient is None
