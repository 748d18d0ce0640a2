"""A sample row for each built-in task."""

ROWS: dict[str, tuple[dict[str, object], str, tuple[str, ...], int]] = {
    "arc_easy": (
        {"question": "Why?", "choices": {"text": ["a", "b"], "label": ["1", "2"]}, "answerKey": "2"},
        "Question: Why?\nAnswer:",
        (" a", " b"),
        1,
    ),
    "hellaswag": (
        {
            "activity_label": "Baking",
            "ctx_a": "A man [step] bakes.",
            "ctx_b": "the MAN",
            "endings": ["eats [title] it.", "is [substeps] gone."],
            "label": "1",
        },
        "Baking: A man bakes. The man",
        (" eats. it.", " is gone."),
        1,
    ),
    "piqa": (
        {"goal": "Sit.", "sol1": "chair", "sol2": "sea", "label": 0},
        "Question: Sit.\nAnswer:",
        (" chair", " sea"),
        0,
    ),
    "winogrande": (
        {"sentence": "The _ fell.", "option1": "cup", "option2": "sky", "answer": "1"},
        "The cup",
        (" fell.", " fell."),
        0,
    ),
    "openbookqa": (
        {"question_stem": "Frogs eat", "choices": {"text": ["flies", "sand"], "label": ["A", "B"]}, "answerKey": "A"},
        "Frogs eat",
        (" flies", " sand"),
        0,
    ),
    "siqa": (
        {"context": "He ran.", "question": "Why?", "answerA": "a", "answerB": "b", "answerC": "c", "label": "3"},
        "Q: He ran. Why?\nA:",
        (" a", " b", " c"),
        2,
    ),
    "boolq": (
        {"passage": "Ice is cold.", "question": "is ice cold", "label": 1},
        "Ice is cold.\nQuestion: is ice cold?\nAnswer:",
        (" no", " yes"),
        1,
    ),
    "commonsense_qa": (
        {"question": " Where? ", "choices": {"text": ["v", "w", "x", "y", "z"]}, "answerKey": "E"},
        "Question: Where?\nA. v\nB. w\nC. x\nD. y\nE. z\nAnswer:",
        (" A", " B", " C", " D", " E"),
        4,
    ),
    "lambada_openai": ({"text": "He opened the door"}, "He opened the", (" door",), 0),
    "mmlu": (
        {"subject": "high_school_biology", "question": "Why? ", "choices": ["w", "x", "y", "z"], "answer": 2},
        "The following are multiple choice questions (with answers) about high school biology.\n\n"
        "Why?\nA. w\nB. x\nC. y\nD. z\nAnswer:",
        (" A", " B", " C", " D"),
        2,
    ),
}
