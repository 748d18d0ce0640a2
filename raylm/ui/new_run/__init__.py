"""The page `#/new`: from an upload to a job. It sends the requests of OpenAI's API (ui/fine_tuning/)."""
