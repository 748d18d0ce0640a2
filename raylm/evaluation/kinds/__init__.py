"""What a task's references are, and what that means for grading their answers."""
