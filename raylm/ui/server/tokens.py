"""The web UI's access token.

It can't be set through an environment variable, because runs would inherit it and Ray logs each job's variables.
"""

import logging
import os
import re
import secrets
import stat
from pathlib import Path

from raylm.errors import ConfigError

logger = logging.getLogger(__name__)

_MIN_LENGTH = 32
_MIN_DIFFERENT_CHARACTERS = 8
_BEARER_TOKEN = re.compile(r"[A-Za-z0-9._~+/-]+=*")  # RFC 6750, section 2.1


def load_token(file: str | None) -> str:
    """Returns the token from a file, or a new one. A missing file is created with owner-only permissions.

    Raises:
        ConfigError: The file cannot be used or its token is weak. The message does not contain the token.
    """
    if file is None:
        return _generate_token()
    path = Path(file)
    where = f"token_file {file}"
    try:
        if not path.exists():
            with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as stream:
                stream.write(f"{_generate_token()}\n")
        token = path.read_text(encoding="utf-8-sig", errors="replace").strip()
    except OSError as error:
        raise ConfigError(where, f"cannot be used: {error.strerror}.", "Choose a file in an existing folder.") from None
    remedy = "Choose a new file name, and raylm will write a random token to it."
    if len(token) < _MIN_LENGTH or len(set(token)) < _MIN_DIFFERENT_CHARACTERS:
        raise ConfigError(where, f"has a weak token: it needs at least {_MIN_LENGTH} random characters.", remedy)
    if not _BEARER_TOKEN.fullmatch(token):
        raise ConfigError(where, "must contain only the token: letters, digits and . _ ~ + / -", remedy)
    if path.stat().st_mode & stat.S_IROTH:  # not an error, because Kubernetes mounts secrets with this mode
        logger.warning("%s can be read by all users. Run: chmod 600 %s", where, file)
    return token


def _generate_token() -> str:
    return secrets.token_urlsafe(32)
