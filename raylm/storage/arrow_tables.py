"""Encodes Arrow tables as bytes, and refuses any whose values would be unpickled."""

from typing import TYPE_CHECKING

from raylm.errors import DataError

if TYPE_CHECKING:
    import pyarrow as pa

PICKLES_PROBLEM = "has a column of pickled Python objects, and loading them can run code."


def has_pickles(schema: "pa.Schema") -> bool:
    """Returns whether a column has Ray Data's type for Python objects, at any depth. Arrow would unpickle them."""
    return b"ray.data.arrow_pickled_object" in schema.serialize().to_pybytes()


def encode_table(table: "pa.Table") -> bytes:
    """Returns a table in Arrow's streaming format, compressed."""
    import pyarrow as pa

    sink = pa.BufferOutputStream()
    options = pa.ipc.IpcWriteOptions(compression="zstd", use_threads=False)
    with pa.ipc.new_stream(sink, table.schema, options=options) as writer:
        writer.write_table(table)
    return bytes(sink.getvalue())


def decode_table(content: bytes) -> "pa.Table":
    """Returns the table of `encode_table`.

    Raises:
        DataError: Reading its values would unpickle them, since someone else's run can name its own cache.
    """
    import pyarrow as pa

    table = pa.ipc.open_stream(content, options=pa.ipc.IpcReadOptions(use_threads=False)).read_all()
    if has_pickles(table.schema):
        remedy = "raylm didn't write that file. Set data.cache to another folder, or to false."
        raise DataError("data.cache", f"contains a file that {PICKLES_PROBLEM}", remedy)
    return table
