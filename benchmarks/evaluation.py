"""Multiple-choice questions: raylm's evaluation compared with lm-evaluation-harness's `hf` model.

Both score the same prompts and choices with the same model in fp32 in this process. The time does not include loading
the model. lm-eval runs at its best batch size, which is measured on the first questions. The difference is that of the
log-likelihoods, and the accuracies are compared per character too.

    python benchmarks/evaluation.py --data DIR [--tasks arc_easy,piqa,openbook_qa] [--rows 500] [--model MODEL]

DIR has the multiple-choice files of mosaicml/llm-foundry. Needs lm-eval, which is no dependency of raylm.
"""

import argparse
import json
import time
from typing import Any

from raylm.config.data import SourceConfig
from raylm.config.evaluation import EvaluateConfig, TaskConfig
from raylm.data.sources.resolve import list_files
from raylm.evaluation.loglikelihood import LoglikelihoodScorer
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


def compare(scorer: LoglikelihoodScorer, harness: Any, task: TaskConfig, questions: list[Question]) -> dict[str, Any]:
    """Scores the questions with both tools."""
    trials = {}
    for size in BATCH_SIZES:
        harness.batch_size_per_gpu = size
        trials[size] = score_with_lm_eval(harness, questions[:TRIAL_ROWS])[1]
    harness.batch_size_per_gpu = min(trials, key=lambda size: trials[size])
    theirs, their_seconds = score_with_lm_eval(harness, questions)
    began = time.perf_counter()
    lines = scorer.score_questions(task, questions)
    seconds = time.perf_counter() - began
    ours = [line["log_likelihoods"] for line in lines]
    pairs = [pair for one, other in zip(ours, theirs, strict=True) for pair in zip(one, other, strict=True)]
    accuracies = [
        [accuracy(questions, scores, per_character=flag) for flag in (False, True)] for scores in (ours, theirs)
    ]
    return {
        "questions": len(questions),
        "raylm, s": round(seconds, 1),
        "lm-eval, s": round(their_seconds, 1),
        "ratio": round(their_seconds / seconds, 2),
        "largest difference, nats": max(abs(one - other) for one, other in pairs),
        "same accuracies": accuracies[0] == accuracies[1],
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", required=True)
    parser.add_argument("--tasks", default="arc_easy")
    parser.add_argument("--rows", type=int, default=500)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    options = parser.parse_args()

    from lm_eval.models.huggingface import HFLM

    tasks = {}
    for name in options.tasks.split(","):
        prompt = "{{ query }}" + ("" if name == "openbook_qa" else "\nAnswer:")
        data = SourceConfig(path=f"{options.data}/{name}.jsonl")
        tasks[name] = TaskConfig(data=data, prompt=prompt, choices="choices", answer="gold")
    scorer = LoglikelihoodScorer(EvaluateConfig(model=options.model, tasks=tuple(tasks), precision="fp32"), [])
    scorer.load(options.model, needs_chat=False)
    harness = HFLM(pretrained=options.model, dtype="float32", device=str(scorer._device), batch_size=1)
    report = {}
    for name, task in tasks.items():
        report[name] = compare(scorer, harness, task, read_questions(name, task, list_files([task.data]), options.rows))
        print(name, report[name], flush=True)
    print(json.dumps(report))


if __name__ == "__main__":
    main()
