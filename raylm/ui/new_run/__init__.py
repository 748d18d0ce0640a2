"""The New run form (`#/new`), which turns an upload into a job through the fine-tuning API (ui/fine_tuning/)."""
