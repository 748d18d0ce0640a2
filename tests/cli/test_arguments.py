"""How commands read their arguments, and whether their hints lead to commands that work."""

import re
import shlex
from pathlib import Path
from typing import Any

import pytest

from raylm.cli import entry, main, parse
from raylm.cli.arguments import find_class, format_override
from raylm.config.load import load_config
from raylm.errors import ConfigError, UsageError
from raylm.optim.registry import get_optimizer_spec
from tests.cli.commands import iter_commands


def load(line: str) -> Any:
    options = parse(shlex.split(line))
    return load_config(find_class(options.config_class), options.config, options.overrides)


@pytest.mark.parametrize(
    "line",
    [
        "M data=f.jsonl learning_rate=1e-4 overwrite=true",
        "--model M --data f.jsonl --learning-rate 1e-4 --overwrite",
        "--overwrite M --learning_rate=1e-4 --json --data f.jsonl",
        "model.path=M data.train=f.jsonl optimizer.learning_rate=1e-4 run.overwrite=true",
        "--optimizer.learning-rate 1e-4 --overwrite true data=f.jsonl -- M",
        "M 'data={path: f.jsonl}' learning-rate=1e-4 --overwrite json=true",
        "c.yaml --learning-rate 1e-4",
        "--config c.yaml learning_rate=1e-4",
    ],
)
def test_all_spellings_mean_the_same(line: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("c.yaml").write_text("model: M\ndata: f.jsonl\noverwrite: true\nlearning_rate: 1")
    config = load(f"train {line}")
    assert (config.model.path, [source.path for source in config.data.train]) == ("M", ["f.jsonl"])
    assert (config.optimizer.learning_rate, config.run.overwrite) == (1e-4, True)


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("--resume", "auto"),
        ("--resume seed=1", "auto"),
        ("resume=true", "auto"),
        ("--resume a/b", "a/b"),
        ("resume=false", None),
    ],
)
def test_resume_is_a_switch_or_a_path(words: str, expected: str | None) -> None:
    assert load(f"train M data=f {words}").training.resume == expected


def test_a_command_own_options_can_be_spelled_as_settings() -> None:
    options = parse(["plan", "M", "memory_gib=24", "--tokens_per_second", "5", "data=f", "--json"])
    assert (options.memory_gib, options.tokens_per_second, options.json, options.overrides) == (24, 5, True, ["data=f"])
    assert parse(["sweep", "dry_run=true"]).dry_run
    assert not parse(["sweep", "dry_run=false"]).dry_run
    assert parse(["sweep", "resume=runs/a", "trials=3"]).resume == "runs/a"


@pytest.mark.parametrize(
    ("command", "words", "meaning"),
    [
        ("train M", "--data a --data b", "data=[a,b]"),
        ("train M", "data=a data.train=[b,c] 'data={train: d}' 'data={path: e}'", "data=[a,b,c,d,e]"),
        ("train M data=f", "method=full freeze=[a] training.method=lora training.freeze=[]", "method=lora"),
        ("train M data=f", "num_workers=[1,2] num_workers=[2,4]", "num_workers=[2,4]"),
        ("train M data=f", "target_modules=q,k target_modules=[v]", "target_modules=[q,k,v]"),
        ("train M data=f", "--target_modules q --target_modules v", "target_modules=[q,v]"),
        ("train M data=f", "--report_to wandb report_to=mlflow", "report_to=[wandb,mlflow]"),
        ("train M data=f", "target_modules=[q] target_modules=all-linear", "target_modules=all-linear"),
        ("train M data=f", "target_modules=[q] lora=null target_modules=[v]", "target_modules=[v]"),
        ("sweep M trials=1 space.learning_rate=suggested", "set.rewards=a rewards=b --rewards c", "rewards=[a,b,c]"),
        ("evaluate M", "--tasks piqa --tasks gsm8k", "tasks=[piqa,gsm8k]"),
        ("evaluate M data=f", "metrics=exact_match,chrf metrics=loss", "metrics=[exact_match,chrf,loss]"),
        ("serve M", "engine.a=1 'engine={b: 2}' 'engine={c: 3}'", "'engine={a: 1, b: 2, c: 3}'"),
    ],
)
def test_only_lists_and_mappings_add_up(command: str, words: str, meaning: str) -> None:
    assert load(f"{command} {words}").model_dump() == load(f"{command} {meaning}").model_dump()


@pytest.mark.parametrize(
    ("command", "key"),
    [
        ("chat M", "adapter"),
        ("generate M data=f", "adapter"),
        ("evaluate M", "adapter"),
        ("evaluate M", "against"),
        ("evaluate M", "judge.model"),
        ("serve M", "adapter"),
        ("deploy M", "adapters"),
        ("serve", "model"),
        ("train M data=f method=lora", "lora.adapter"),
    ],
)
def test_a_second_model_or_adapter_is_refused(command: str, key: str) -> None:
    with pytest.raises(ConfigError) as error:
        load(f"{command} --{key} sums --{key} shop")
    assert error.value.where == key
    expected = load(f"{command} {key}=shop")
    assert load(f"{command} {key}=shop {key}=shop") == expected
    assert load(f"{command} {key}=sums {key}=null {key}=shop") == expected


def test_a_command_line_replaces_a_files_adapter(tmp_path: Path) -> None:
    file = tmp_path / "c.yaml"
    file.write_text("{model: M, adapter: sums}")
    assert load(f"chat {file} adapter=shop").adapter == "shop"


@pytest.mark.parametrize("command", ["serve", "deploy", "chat", "generate", "evaluate", "train", "sweep"])
def test_a_file_for_another_program_leads_to_that_program(command: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(Path(__file__).parents[2])
    programs = {
        "serve/chat.yaml": "serve deploy",
        "cluster/kuberay/serve.yaml": "kubectl apply -f",
        "cluster/ray_up/onprem.yaml": "ray up",
    }
    for file, program in programs.items():
        with pytest.raises(ConfigError) as error:
            load(f"{command} {file}")
        assert error.value.where == file
        assert f"`{program} {file}`" in error.value.remedy
        assert "\n" not in str(error.value)


@pytest.mark.parametrize(
    "text", ["{model: M, engine_kwargs: {seed: 1}}", "models: [{model: M, engine_kwargs: {seed: 1}}]"]
)
def test_ray_serves_engine_kwargs_lead_to_engine(text: str, tmp_path: Path) -> None:
    file = tmp_path / "c.yaml"
    file.write_text(text)
    with pytest.raises(ConfigError) as error:
        load(f"serve {file}")
    assert [fault.remedy for fault in error.value.faults] == ["Did you mean engine?"]


def test_a_command_line_replaces_a_files_list(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("c.yaml").write_text("{model: M, data: [old]}")
    Path("c,d").touch()
    assert [source.path for source in load("train c.yaml data=a,b data=c,d").data.train] == ["a", "b", "c,d"]


@pytest.mark.parametrize("command", ["chat M", "generate M data=f"])
@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("[END]", ["[END]"]),
        ('["END"]', ["END"]),
        (r"[END, \n]", ["END", "\n"]),
        (r"\nUser:", ["\nUser:"]),
        (r"'\n'", [r"\n"]),
        ("\n", ["\n"]),
        ("---", ["---"]),
        ("a,b", ["a,b"]),
    ],
)
def test_stop_strings_mean_what_they_look_like(command: str, text: str, expected: list[str]) -> None:
    assert list(load(f"{command} stop={shlex.quote(text)}").stop) == expected


def test_formatted_prompts_arrive_unchanged() -> None:
    prompts = ["1e5", "null", r"\nu", "é😀\x85\x7f\n", "a  b " * 40]
    assert load(shlex.join(["generate", "M", "prompts=a", format_override("prompts", prompts)])).prompts == (
        "a",
        *prompts,
    )


@pytest.mark.parametrize(
    ("line", "where"),
    [("serve M --api-key-file ''", "api-key-file"), ("train M data=f --resume ''", "resume"), ("train ''", "MODEL")],
)
def test_an_empty_setting_is_refused(line: str, where: str) -> None:
    with pytest.raises(ConfigError) as error:
        load(line)
    assert error.value.where == where
    assert load("serve M api_key_file=null").api_key_file is None


@pytest.mark.parametrize(
    "line",
    [
        "export R --push ''",
        "sweep resume=",
        "report ''",
        "export R --gguf a --gguf b",
        "export R --step 1 --step 2",
        "explain R --step 1 --step 2",
        "runs --of a --of b",
        "adapter merge a --output m --base b --base c",
    ],
)
def test_an_option_that_would_be_dropped_is_refused(line: str) -> None:
    with pytest.raises(SystemExit) as end:
        parse(shlex.split(line))
    assert isinstance(end.value.__cause__, UsageError)


def test_columns_add_up() -> None:
    assert parse(shlex.split("data convert a b --columns q=x --columns a=y")).columns == ["q=x", "a=y"]


def test_text_arrives_unchanged() -> None:
    text = "Be brief. #1 rule: x=1\nThanks"
    assert load(shlex.join(["train", "M", "data=f", "--system", text])).data.system == text


@pytest.mark.parametrize(
    ("line", "model", "prompts", "overrides"),
    [
        ("M Hello max_tokens=3 'And you?'", "M", ["Hello", "And you?"], ["max_tokens=3"]),
        ("M 'x=2, so what is 3x?' 2+2=", "M", ["x=2, so what is 3x?", "2+2="], []),
        ("M 'system=Be brief.' Hi", "M", ["Hi"], ["system=Be brief."]),
        ("M -- limit=3 --json", "M", ["limit=3", "--json"], []),
        ("--model M Hello", None, ["Hello"], ["model=M"]),
        ("runs/lr=1e-4 Hello", "runs/lr=1e-4", ["Hello"], []),
    ],
)
def test_prompts_are_told_from_settings(line: str, model: str, prompts: list[str], overrides: list[str]) -> None:
    options = parse(["generate", *shlex.split(line)])
    assert (options.config, options.prompts, options.overrides, options.json) == (model, prompts, overrides, False)


@pytest.mark.parametrize("command", ["train", "sweep", "evaluate", "generate", "serve", "chat"])
def test_one_name_means_one_thing_in_every_command(command: str) -> None:
    shared = "max_seq_len=512 precision=bf16 template=chatml trust_remote_code=true rope=linear rope.factor=2"
    batch = "data=f.jsonl max_rows=3 output=o.jsonl"
    own = {"serve": "", "chat": "", "sweep": f"{batch} space.learning_rate=suggested trials=2"}.get(command, batch)
    settings = str(load(f"{command} M {shared} {own}").model_dump(exclude_unset=True))
    assert all(value in settings for value in ("512", "chatml", "linear", "trust_remote_code"))
    assert re.search("bf16|bfloat16", settings)


def test_a_sweep_passes_training_settings_on() -> None:
    config = load("sweep M data=f optimizer=lion 'lora={rank: 4}' seed=3 trials=2 'space.schedule={choice: [linear]}'")
    assert config.set.keys() == {"model.path", "data.train", "optimizer.name", "lora.rank", "run.seed"}
    assert (config.budget.trials, list(config.space)) == (2, ["schedule.name"])


def test_an_engine_mapping_keeps_short_names() -> None:
    config = load("serve --trust-remote-code M --tensor-parallel-size 2 'engine={seed: 1}'")
    assert (config.model, config.engine) == ("M", {"trust_remote_code": True, "tensor_parallel_size": 2, "seed": 1})


def test_files_take_the_same_names(tmp_path: Path) -> None:
    file = tmp_path / "c.yaml"
    file.write_text("{model: M, trials: 2, set: {seed: 1}, space: {rank: {choice: [4]}}}")
    assert load(f"sweep {file}").set.keys() == {"model.path", "run.seed"}
    file.write_text("{model: M, data: f, learning_rate: 1, optimizer: {learning_rate: 2}}")
    with pytest.raises(ConfigError, match=r"sets both learning_rate and optimizer\.learning_rate"):
        load(f"train {file}")


def test_the_judge_has_its_own_settings() -> None:
    config = load("evaluate m --judge j criteria=Brief judge.max_tokens=9")
    assert (config.judge.model, config.judge.criteria, config.judge.max_tokens) == ("j", "Brief", 9)
    assert (config.model, config.max_tokens) == ("m", None)


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("train M data=f name=x", "name: is ambiguous. Write optimizer.name, schedule.name or objective.name."),
        ("train M f.jsonl", "f.jsonl: is not a setting. Write settings as key=value"),
        ("train M --data a.jsonl b.jsonl", "b.jsonl: is not a setting."),
        ("train M --output --data f", "--output: needs a value."),
        ("train f.jsonl", "If it's a dataset, write data=f.jsonl."),
        ("train M https://h/f?token=SECRET", "https://h/f?REMOVED: is not a setting."),
        ("train M data=f dtype=bf16", "Did you mean precision or export.dtype?"),
        ("train M data=f --config ds.json", "write deepspeed=FILE"),
        ("chat M 'system_prompt=Be brief.'", "system_prompt: is not a setting of raylm chat."),
        ("chat M 'sytem=Be brief.'", "Did you mean system?"),
        ("train folder model=M data=g.jsonl", "folder: as the first argument it sets model, which is set again."),
        ("train M", "data is missing. Add data=…"),
        ("train M data=f --dry-run", "use raylm plan"),
        ("train M data=f split=test", "It belongs to a dataset"),
        ("train M data=f --use_lisa 1", "In raylm: training.method=lisa."),
        ("adapter merge a b --output m", "--base"),
        ("train M data=f -x", "-x: is not an option."),
        ("generate M data=f limit=3", "Did you mean max_rows? If it's a prompt, put -- before it."),
        ("serve M --swap-space 4", "If it's a vLLM option, write engine.swap_space="),
    ],
)
def test_mistakes_get_a_remedy(line: str, message: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(shlex.split(line)) == 2
    assert message in capsys.readouterr().err


@pytest.mark.parametrize(
    ("command", "name", "value", "key"),
    [
        ("train M data=f", "lr", "1e-4", "optimizer.learning_rate"),
        ("train M data=f", "epochs", "2", "training.num_epochs"),
        ("train M data=f", "batch_size", "8", "global_batch_size"),
        ("train M data=f", "learnin_rate", "1e-4", "optimizer.learning_rate"),
        ("train M data=f", "training.learning_rate", "1e-4", "optimizer.learning_rate"),
        ("train M data=f", "block_size", "512", "data.max_seq_len"),
        ("train M data=f", "output_model_path", "out", "run.output"),
        ("train M", "dataset_path", "f", "data.train"),
        ("train data=f", "model_name_or_path", "M", "model.path"),
        ("sweep M data=f trials=1 space.rank={choice:\\ [4]}", "lr", "1e-4", "optimizer.learning_rate"),
        ("evaluate M", "limit", "3", "max_rows"),
        ("generate M data=f", "max_new_tokens", "3", "max_tokens"),
        ("serve M", "prot", "8080", "port"),
        ("serve M", "engine_kwargs.max_model_len", "{}", "engine"),
        ("generate M data=f", "engine_kwargs", "{}", "engine"),
    ],
)
def test_a_suggested_name_works(command: str, name: str, value: str, key: str) -> None:
    with pytest.raises(ConfigError, match=re.escape(f"Did you mean {key}?")):
        load(f"{command} --{name} {value}")
    load(f"{command} {key}={value}")


def test_a_pasted_command_gets_advice_for_every_flag() -> None:
    with pytest.raises(ConfigError) as caught:
        load("train --model_name_or_path M --dataset_path d --seed 1 --use_lisa --lisa_interval_steps=20")
    assert caught.value.where == "model_name_or_path"
    keys = ["model.path", "data.train", "training.method=lisa", "lisa.interval_steps"]
    for key, line in zip(keys, caught.value.remedy.splitlines(), strict=True):
        assert key in line


@pytest.mark.parametrize(
    ("name", "suggestion"),
    [("adamw_schedule_free", "schedulefree_adamw"), ("SGDScheduleFree", "schedulefree_sgd"), ("AdamW", "adamw")],
)
def test_other_tools_optimizer_names_get_the_right_hint(name: str, suggestion: str) -> None:
    with pytest.raises(ConfigError, match=rf"Did you mean {suggestion}\?"):
        get_optimizer_spec(name)


@pytest.mark.parametrize(("words", "expected"), [([], "evaluate"), (["data"], "preview")])
def test_without_a_command_the_help_is_printed(
    words: list[str], expected: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit) as end:
        main(words)
    assert end.value.code == 0
    assert expected in capsys.readouterr().out


def test_a_bare_command_prints_its_example_unless_it_needs_no_arguments(capsys: pytest.CaptureFixture[str]) -> None:
    for command in iter_commands(entry._build_parser()):
        words = command.prog.split()[1:]
        if words in (["ui"], ["runs"], ["data", "templates"], ["optim", "list"]):
            assert parse(words).run
            continue
        with pytest.raises(SystemExit, match="2"):
            main(words)
        assert command.get_default("example") in capsys.readouterr().err
    assert parse(["deploy", "--status"]).status


def test_each_help_starts_with_an_example() -> None:
    helps = {command.prog: command.format_help() for command in iter_commands(entry._build_parser())}
    assert all(text.startswith(f"example: {name}") for name, text in helps.items())
    assert re.search(r"\n  learning_rate +Peak learning rate\.\n", helps["raylm train"])


def test_the_help_leads_with_the_main_commands_and_lists_each_once() -> None:
    parser = entry._build_parser()
    listed = re.findall(r"^  (\w+)  ", parser.format_help(), re.MULTILINE)
    assert listed[:5] == ["train", "chat", "evaluate", "sweep", "serve"]
    assert sorted(listed) == sorted({command.prog.split()[1] for command in iter_commands(parser)})
