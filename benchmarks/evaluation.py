"""Multiple-choice questions: raylm's evaluation compared with lm-evaluation-harness's `hf` model.

Both score the same prompts and choices with the same model in fp32 in this process. The time does not include loading
the model. lm-eval runs at its best batch size, which is measured on the first questions. The difference is that of the
log-likelihoods, and the accuracies are compared per character too.

It also times exact match on 32 short rows, from loading the model to the report, against loading it and calling
Transformers' `generate` on one batch. The target is at most 1.2 times as long. Imports aren't timed.

    python benchmarks/evaluation.py --data DIR [--task arc_easy] [--rows 500] [--rounds 3] [--model MODEL]

DIR has the multiple-choice files of mosaicml/llm-foundry. Needs lm-eval, which is in the extra `harness`.

raylm computes a question once for all its choices, without padding, and logits only for the choices. That only saves
time on a fully used device, and short questions with a small model don't fill a GPU.
"""

import argparse
import json
import sys
import tempfile
import time
from functools import partial
from pathlib import Path
from statistics import median
from timeit import timeit
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1]))
import raylm
from benchmarks.rounds import NUM_ROUNDS, summarize_rounds, take_turns
from raylm.config.data import EvalSourceConfig
from raylm.config.evaluation import EvaluateConfig, TaskConfig
from raylm.data.detection.resolve import list_files
from raylm.evaluation.measuring.local_scorer import LocalScorer
from raylm.evaluation.questions.tasks import Question, read_questions
from raylm.utils.device import has_usable_gpu

BATCH_SIZES = (1, 8, 32)
TRIAL_ROWS = 24
SHORT_ROWS = 32
SHORT_TOKENS = 16


def score_with_lm_eval(model: Any, questions: list[Question]) -> tuple[list[list[float]], float]:
    """Returns the log-likelihoods of each question's choices, and the time."""
    from lm_eval.api.instance import Instance

    requests = [
        Instance("loglikelihood", {}, (prompt, completion), number)
        for question in questions
        for number, (prompt, completion) in enumerate(zip(question.prompts, question.completions, strict=True))
    ]
    began = time.perf_counter()
    results = iter(model.loglikelihood(requests, disable_tqdm=True))
    seconds = time.perf_counter() - began
    return [[next(results)[0] for _ in question.choices] for question in questions], seconds


def accuracy(questions: list[Question], scores: list[list[float]], *, per_character: bool) -> float:
    """Returns lm-eval's `acc` or `acc_norm`."""
    right = 0
    for question, values in zip(questions, scores, strict=True):
        sizes = [len(choice) if per_character else 1 for choice in question.choices]
        best = max(range(len(values)), key=lambda place, v=values, s=sizes: v[place] / s[place])
        right += best == question.expected
    return right / len(questions)


def compare(
    scorer: LocalScorer, harness: Any, task: TaskConfig, questions: list[Question], num_rounds: int
) -> dict[str, object]:
    """Scores the questions with both tools in each round."""
    scores: dict[str, list[list[float]]] = {}

    def time_raylm() -> float:
        began = time.perf_counter()
        scores["raylm"] = [line["log_likelihoods"] for line in scorer.score_questions(task, questions)]
        return time.perf_counter() - began

    def time_lm_eval() -> float:
        scores["lm-eval"], seconds = score_with_lm_eval(harness, questions)
        return seconds

    scorer.score_questions(task, questions[:1])  # both warm up
    score_with_lm_eval(harness, questions[:1])
    trials = {}
    for size in BATCH_SIZES:
        harness.batch_size_per_gpu = size
        trials[size] = score_with_lm_eval(harness, questions[:TRIAL_ROWS])[1]
    harness.batch_size_per_gpu = min(trials, key=lambda size: trials[size])
    results = take_turns({"raylm": time_raylm, "lm-eval": time_lm_eval}, num_rounds)
    ours = scores["raylm"]
    theirs = scores["lm-eval"]
    pairs = [pair for one, other in zip(ours, theirs, strict=True) for pair in zip(one, other, strict=True)]
    accuracies = [[accuracy(questions, side, per_character=flag) for flag in (False, True)] for side in (ours, theirs)]
    return {
        "rounds": {"questions/s": summarize_rounds(results, lambda seconds: len(questions) / seconds)},
        "fastest batch size of lm-eval": harness.batch_size_per_gpu,
        "largest difference of a log-likelihood, nats": max(abs(one - other) for one, other in pairs),
        "same accuracies": accuracies[0] == accuracies[1],
    }


def answer_with_transformers(name: str, chats: list[list[dict[str, str]]]) -> list[str]:
    """Loads a model, and returns its greedy version of each chat's last turn."""
    from transformers import AutoModelForCausalLM, AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(name, padding_side="left")
    model = AutoModelForCausalLM.from_pretrained(name, dtype="float32").to("cuda" if has_usable_gpu() else "cpu")
    prompts = [chat[:-1] for chat in chats]
    inputs = tokenizer.apply_chat_template(prompts, add_generation_prompt=True, padding=True, return_tensors="pt")
    ids = model.generate(**inputs.to(model.device), do_sample=False, max_new_tokens=SHORT_TOKENS)
    return tokenizer.batch_decode(ids[:, inputs["input_ids"].shape[1] :], skip_special_tokens=True)


def answer_with_raylm(name: str, chats: list[list[dict[str, str]]]) -> list[str]:
    """Returns the same answers from a complete evaluation with an empty cache."""
    with tempfile.TemporaryDirectory() as folder:
        data = Path(folder, "short.jsonl")
        data.write_text("".join(json.dumps({"messages": chat}) + "\n" for chat in chats))
        settings = {"metrics": "exact_match", "max_tokens": SHORT_TOKENS, "dtype": "float32"}
        return list(raylm.evaluate(name, data=data, against=None, output=folder, **settings).rows_dataframe["text"])


def compare_exact_match(name: str, num_rounds: int) -> dict[str, object]:
    """Answers short questions both ways in each round."""
    chats = [
        [{"role": "user", "content": f"What is {number} + 7?"}, {"role": "assistant", "content": str(number + 7)}]
        for number in range(SHORT_ROWS)
    ]
    sides = {"raylm": answer_with_raylm, "Transformers": answer_with_transformers}
    answers = [answer(name, chats) for answer in sides.values()]  # also warms up
    timers = {side: partial(timeit, partial(answer, name, chats), number=1) for side, answer in sides.items()}
    ours, theirs = map(median, take_turns(timers, num_rounds).values())
    return {
        "exact match on 32 short rows, time relative to Transformers": ours / theirs,
        "identical answers of 32": sum(one == other for one, other in zip(*answers, strict=True)),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", required=True)
    parser.add_argument("--task", default="arc_easy", help="arc_easy, piqa or openbook_qa")
    parser.add_argument("--rounds", type=int, default=NUM_ROUNDS)
    parser.add_argument("--rows", type=int, default=500)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    options = parser.parse_args()

    from lm_eval.models.huggingface import HFLM

    name = options.task
    prompt = "{{ query }}" + ("" if name == "openbook_qa" else "\nAnswer:")
    data = EvalSourceConfig(path=f"{options.data}/{name}.jsonl")
    task = TaskConfig(data=data, prompt=prompt, choices="choices", answer="gold")
    config = EvaluateConfig(model=options.model, dtype="float32", use_gpu=has_usable_gpu())
    scorer = LocalScorer(config, [])
    scorer.load(config, needs_chat=False)
    harness = HFLM(pretrained=options.model, dtype="float32", device=str(scorer._device), batch_size=1)
    questions = read_questions(name, task, list_files([task.data]), options.rows)
    choices = compare(scorer, harness, task, questions, options.rounds)
    print(json.dumps(choices | compare_exact_match(options.model, options.rounds)))


if __name__ == "__main__":
    main()
