"""Uploaded datasets. Their content never changes, and only the user who runs the web UI can read it."""

import re
import shutil
import time
from pathlib import Path, PurePosixPath
from typing import BinaryIO

from pydantic import BaseModel

from raylm.cluster.ray_jobs import exclude_from_uploads
from raylm.data.copies.places import UPLOADS_FOLDER
from raylm.errors import DataError, RunDirError
from raylm.storage.files import write_atomically
from raylm.stored.reader import Stored
from raylm.ui.fine_tuning.state_folder import create_id, has_no_link, is_id
from raylm.ui.folder import NotFoundError

SUFFIXES = (".csv", ".tsv", ".jsonl", ".json", ".xlsx", ".txt", ".md")
"""Allowed file types. Other compressed and columnar files are left out because they can expand past any size limit."""
_ID_PREFIX = "file"
_MAX_STEM_CHARS = 60


class Upload(BaseModel):
    """An uploaded file."""

    id: str
    filename: str
    """The client's file name, used only for display."""
    num_bytes: int
    created_at: float

    @property
    def stored_name(self) -> str:
        """The name on disk, without characters that are special in settings, such as `/`, `$`, `~` and `*`."""
        name = PurePosixPath(self.filename)
        stem = re.sub(r"[^\w-]+", "_", name.stem)[:_MAX_STEM_CHARS].strip("_") or "upload"
        return stem + (name.suffix.lower() or ".jsonl")  # OpenAI's client calls a stream `upload`


_UPLOAD = Stored("upload", Upload)


class UploadStore:
    """The uploads in a folder of runs."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._root = folder / UPLOADS_FOLDER

    def add(self, filename: str, content: BinaryIO, *, max_mib: float) -> Upload:
        """Stores a file. Raises DataError if it is empty, too large or of another type, and RunDirError."""
        filename = filename.encode(errors="replace").decode()  # it can have half of a surrogate pair
        num_bytes = content.seek(0, 2)
        upload = Upload(id=create_id(_ID_PREFIX), filename=filename, num_bytes=num_bytes, created_at=time.time())
        if not upload.stored_name.endswith(SUFFIXES):
            raise DataError(filename, "has an unsupported file type.", f"Use {', '.join(SUFFIXES)}.")
        if not num_bytes:
            raise DataError(filename, "is empty.", "Save it again with your examples, then upload it.")
        if num_bytes > max_mib * 2**20:
            raise DataError(filename, f"is larger than max_upload_mib={max_mib:g}.", "Upload a smaller file.")
        if upload.stored_name.endswith(".xlsx"):
            from raylm.data.files.readers import check_workbook

            content.seek(0)
            check_workbook(filename, content.read(), max_mib)
        content.seek(0)
        path = self.locate(upload)
        try:
            path.parent.mkdir(mode=0o700, parents=True)
            exclude_from_uploads(self._root)
            path.touch(mode=0o600)
            with path.open("wb") as file:
                shutil.copyfileobj(content, file)
            write_atomically(self._locate_record(upload.id), upload.model_dump_json())
        except OSError as error:
            shutil.rmtree(path.parent, ignore_errors=True)
            raise RunDirError(str(self._root), f"cannot be written: {error.strerror}.") from None
        return upload

    def find(self, file_id: str) -> Upload:
        """Returns the upload with this ID. Raises NotFoundError if it doesn't exist."""
        upload = self._read(file_id)
        if upload is None:
            raise NotFoundError(file_id, "there is no such file.", "Upload it again.")
        return upload

    def read_all(self) -> list[Upload]:
        """Returns all uploads, newest first."""
        uploads = filter(None, (self._read(path.stem) for path in self._root.glob("*.json")))
        return sorted(uploads, key=lambda upload: upload.created_at, reverse=True)

    def locate(self, upload: Upload) -> Path:
        """Returns the path of the content."""
        return self._root / upload.id / upload.stored_name

    def delete(self, upload: Upload) -> None:
        """Deletes an upload and its content."""
        shutil.rmtree(self.locate(upload).parent)
        self._locate_record(upload.id).unlink()

    def replace_path(self, text: str, upload: Upload) -> str:
        """Returns a message with the name of an upload in place of its path. Advice has relative paths."""
        path = self.locate(upload)
        spellings = {path, path.resolve()}
        spellings |= {known.relative_to(Path.cwd()) for known in spellings if known.is_relative_to(Path.cwd())}
        for spelling in sorted(map(str, spellings), key=len, reverse=True):
            text = text.replace(spelling, upload.filename)
        return text

    def _locate_record(self, file_id: str) -> Path:
        return self._root / f"{file_id}.json"

    def _read(self, file_id: str) -> Upload | None:
        if not is_id(file_id, _ID_PREFIX):
            return None
        try:
            upload = _UPLOAD.read(self._locate_record(file_id))
        except FileNotFoundError:
            return None
        path = self.locate(upload)
        return upload if path.is_file() and has_no_link(path, self._folder) else None
