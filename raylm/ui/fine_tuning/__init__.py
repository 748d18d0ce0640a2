"""OpenAI's API for files and fine-tuning jobs. A job is `raylm train` with a YAML file that the server writes.

All state is in the folder of the runs, so a job does not depend on the server that has created it:

    .raylm-ui/files/FILE_ID.json    the name and the size of an upload (uploads.py)
    .raylm-ui/files/FILE_ID/        its content
    .raylm-ui/jobs/JOB_ID/          the request, the YAML file, the history and the logs of a job (job_folder.py)
    RUN_NAME/                       its run directory

routes.py -> jobs.py -> settings.py and checks.py -> launch.py -> runner.py -> `raylm train`.
"""
