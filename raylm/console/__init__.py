"""What people see while a command runs: progress, log lines and errors."""
