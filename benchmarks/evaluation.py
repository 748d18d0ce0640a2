"""Multiple-choice questions: raylm's evaluation compared with lm-evaluation-harness's `hf` model.

Both score the same prompts and choices with the same model in fp32 in this process. The time does not include loading
the model. lm-eval runs at its best batch size, which is measured on the first questions. The difference is that of the
log-likelihoods, and the accuracies are compared per character too.

    python benchmarks/evaluation.py --data DIR [--task arc_easy] [--rows 500] [--rounds 3] [--model MODEL]

DIR has the multiple-choice files of mosaicml/llm-foundry. Needs lm-eval, which is in the extra `harness`.
"""

import argparse
import json
import sys
import time
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1]))
from benchmarks.rounds import NUM_ROUNDS, summarize_rounds, take_turns
from raylm.config.data import EvalSourceConfig
from raylm.config.evaluation import EvaluateConfig, TaskConfig
from raylm.data.sources.resolve import list_files
from raylm.evaluation.local_scorer import LocalScorer
from raylm.evaluation.tasks import Question, read_questions

BATCH_SIZES = (1, 8, 32)
TRIAL_ROWS = 24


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
    scorer = LocalScorer(EvaluateConfig(model=options.model, tasks=(name,), precision="fp32"), [])
    scorer.load(options.model, needs_chat=False)
    harness = HFLM(pretrained=options.model, dtype="float32", device=str(scorer._device), batch_size=1)
    questions = read_questions(name, task, list_files([task.data]), options.rows)
    print(json.dumps(compare(scorer, harness, task, questions, options.rounds)))


if __name__ == "__main__":
    main()
