"""Shows an evaluation's answers, in a terminal and in its report."""
