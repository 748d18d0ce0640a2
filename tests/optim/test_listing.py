import json
from pathlib import Path
from typing import Any

import pytest

from raylm.cli import main
from raylm.optim.listing import HEADER, format_optimizer_cells, list_optimizers
from raylm.optim.registry import OPTIMIZERS

DOCS = Path(__file__).parents[2] / "docs" / "optimizers.md"
LMFLOW = (
    *("RMSprop", "LION-32bit", "Adam", "AdamP", "AdamW", "AdaFactor", "AdaBound", "AdamWScheduleFree", "Adan", "NAdam"),
    *("AdaBelief", "AdaMax", "RAdam", "AdaDelta", "AdaGrad", "Yogi", "NovoGrad", "Sophia", "LAMB", "LARS"),
    *("SGDScheduleFree", "SGDP", "SGD"),
)
"""Names in LMFlow's documentation."""


def markdown_lines() -> list[str]:
    """Returns the table in Markdown, the few restrictions that its columns would repeat, and the options and notes."""
    rows = [dict(zip(HEADER, format_optimizer_cells(facts), strict=True)) for facts in list_optimizers()]
    columns = [name for name in HEADER if name not in ("strategies", "LISA")]
    lines = [f"| {' | '.join(columns)} |", "|" + "---|" * len(columns)]
    lines += [f"| {' | '.join(row[name] for name in columns)} |" for row in rows]
    assert {row["strategies"] for row in rows} == {"all", "single, ddp, fsdp"}
    no_lisa = ", ".join(f"`{row['name']}`" for row in rows if row["LISA"] == "no")
    no_deepspeed = ", ".join(f"`{row['name']}`" for row in rows if row["strategies"] != "all")
    lines += ["", f"These don't work with LISA: {no_lisa}.", f"These don't work with DeepSpeed: {no_deepspeed}.", ""]
    lines += ["Override the defaults below with `optimizer.options`:", ""]
    for facts in list_optimizers():
        options = ", ".join(f"`{key}={_value(value)}`" for key, value in facts["options"].items())
        note = f"; {facts['note']}" if facts["note"] else "."
        lines.append(f"- **{facts['name']}** (`{facts['factory']}`): {options}{note}")
    return lines


def _value(value: Any) -> str:
    if isinstance(value, tuple):
        return f"({', '.join(map(_value, value))})"
    return f"{value:g}" if isinstance(value, float) else str(value)


def test_the_table_in_the_docs_is_current(request: pytest.FixtureRequest) -> None:
    before, _, rest = DOCS.read_text().partition("<!-- table -->\n")
    table, end, after = rest.partition("\n<!-- end -->")
    current = "\n".join(markdown_lines())
    if request.config.getoption("--write-docs"):
        DOCS.write_text(f"{before}<!-- table -->\n{current}{end}{after}")
    else:
        assert table == current, "run: pytest tests/optim/test_listing.py --write-docs"


def test_the_command_prints_the_table(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["optim", "list"]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert [line.split()[0] for line in lines] == ["name", *OPTIMIZERS]
    assert main(["optim", "list", "--json"]) == 0
    facts = {row["name"]: row for row in json.loads(capsys.readouterr().out)}
    assert facts["schedulefree_sgd"]["strategies"] == ["single", "ddp", "fsdp"]
    assert facts["lion"]["strategies"] == ["single", "ddp", "fsdp", "deepspeed"]
    assert facts["lion"]["options"] == {"betas": [0.9, 0.99]}
    assert facts["came"]["state"] == "1 + 2 (rows + columns)"
    assert facts["galore"]["state"] == "2 (rank x longer side) + rank x shorter"
    assert facts["adamw_8bit"]["state"] == "2 (8-bit)"


def test_all_optimizers_of_lmflow_exist() -> None:
    ours = {"lion-32bit": "lion", "adamwschedulefree": "schedulefree_adamw", "sgdschedulefree": "schedulefree_sgd"}
    names = {ours.get(name.lower(), name.lower()) for name in LMFLOW}
    assert names <= OPTIMIZERS.keys()
