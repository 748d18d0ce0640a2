"""The table of changes to stored files, oldest first. Only ever append to it (docs/architecture.md#stored-formats)."""

from raylm.stored import conversions
from raylm.stored.edits import Added, Change, Converted, Removed, Widened

FORMAT = 16
"""The format that this release writes. Raise it in a release whose files an earlier one would misread."""
OLDEST_FORMAT = 12

CHANGES: list[Change] = [
    # Format 13
    Converted("checkpoint", "shapes", conversions.rename_step_counters),
    # Format 14
    Converted("event", "kind", conversions.add_event_kind),
    # Format 15
    Removed("checkpoint", "metric_value"),
    Removed("checkpoint", "optimizer_bytes"),
    Added("trial", "has_diverged", was=False),
    Added("trial", "stop_step", was=None),
    Converted("sweep", "search", conversions.keep_random_search),
    Converted("evaluation report", "answers", conversions.convert_report_answers),
    Converted("run evaluation", "answers", conversions.convert_run_answers),
    Added("run evaluation", "verdicts.*.source", was=""),
    # Format 16
    Converted("attempt", "settings", conversions.complete_settings),
    Added("checkpoint", "new_names", was={}),
    Added("trial", "version", was="0.9.0"),
    Added("settings", "data.allow_eval_overlap", was=True),
    Added("settings", "data.fallback_template", was="deepseek"),
    Added("settings", "data.ensure_end_token", was=False),
    Added("export record", "fallback_template", was="deepseek"),
    Added("inference settings", "fallback_template", was=None),
    Added("checkpoint", "auto_precision", was=None),
    Added("checkpoint", "unfit_precisions", was=None),
    Added("export record", "unfit_precisions", was=None),
    Added("settings", "data.encoding", was=None),
    Added("settings", "data.train.*.encoding", was=None),
    Added("settings", "data.eval.*.encoding", was=None),
    Added("inference settings", "encoding", was=None),
    Added("inference settings", "data.*.encoding", was=None),
    Added("settings", "data.check_columns", was=False),
    Added("settings", "data.plain_values", was=True),
    Added("checkpoint", "tie_break", was=0.0),
    Added("trial", "reports.*.tie_break", was=0.0),
    Added("trial", "start_rate", was=None),
    Added("trial", "has_comparable_loss", was=False),
    Removed("trial", "stop_step"),
    Widened("settings", "training.compile"),
    Converted("evaluation row", "kind", conversions.add_row_kind),
    Converted("evaluation row", "best_chrf", conversions.rename_best_chrf),
    Widened("evaluation row", "best_scores"),
    Widened("evaluation row", "bleu"),
    Widened("evaluation row", "rouge_l"),
    Widened("evaluation row", "parses"),
    Widened("evaluation row", "item_counts"),
    Widened("evaluation row", "right_fields"),
    Widened("evaluation row", "fields"),
    Widened("evaluation row", "common_reference"),
    Widened("evaluation report", "answers.*.breakdown.kind"),
    Added("evaluation report", "answers.*.breakdown.num_reordered", was=0),
    Added("evaluation report", "answers.*.breakdown.parts.*.precision", was=None),
    Widened("run evaluation", "answers.*.breakdown.kind"),
    Added("run evaluation", "answers.*.breakdown.num_reordered", was=0),
    Added("run evaluation", "answers.*.breakdown.parts.*.precision", was=None),
    Converted("run evaluation", "datasets", conversions.group_run_verdicts),
    Removed("run evaluation", "verdicts"),
    Removed("run evaluation", "answers"),
    Removed("run evaluation", "report"),
    Added("evaluation report", "files", was={}),
    Added("evaluation report", "time", was=None),
    Added("settings", "metrics.log_model", was=False),
    Added("serve plan", "models.*.files", was={}),
    Added("serve plan", "models.*.step", was=None),
    Added("serve plan", "models.*.deployed_at", was=None),
    Added("serve plan", "models.*.previous", was=None),
    Added("job", "request.ignored_columns", was=[]),
    Added("job", "request.sheet", was=None),
    Added("job", "request.encoding", was=None),
    Added("job", "request.validation_layout", was=None),
    Added("job", "request.skip_bad_rows", was=False),
    Widened("job", "request.format"),
    Added("evaluation report", "runs", was={}),
    # Format 17
    Added("tracker", "status", was="finished"),
]
"""An entry's `kind` is the name of a `Stored` type, or `settings` for training settings wherever they're stored."""
