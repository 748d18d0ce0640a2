"""The OpenAI-compatible files and fine-tuning API. Each job runs `raylm train` on a generated YAML file.

All state is in the runs folder, so a job does not depend on the server that created it:

    .raylm-ui/files/FILE_ID.json    the name and the size of an upload (uploads.py)
    .raylm-ui/files/FILE_ID/        its content
    .raylm-ui/jobs/JOB_ID/          the request, the YAML file, the history and the logs of a job (job_folder.py)
    RUN_NAME/                       its run directory

routes.py -> jobs.py -> settings.py and checks.py -> launch.py -> runner.py -> `raylm train`.
job_state.py reads a job's state back from its run.
"""
