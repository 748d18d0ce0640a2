"""Explains worker errors, and decides whether restarting the workers can help.

Ray Train ends all workers as soon as one of them raises an error, and restarts them within `cluster.max_failures`.
A restart helps after a lost process, device or connection. Any other error would occur again, so it ends the run.
Until an attempt has completed a step, a crash or hang would probably recur too, unless a node was lost.
"""

import errno
import re
import socket
import traceback
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress

from raylm.errors import (
    ClusterError,
    FirstStepError,
    KernelError,
    RaylmError,
    RunDirError,
    UserCodeNote,
    first_line,
)
from raylm.runs.events import Phase, read_events
from raylm.runs.run_dir import RunDir
from raylm.trainer.channel import Channel
from raylm.trainer.job import WorkerJob
from raylm.training.launch.out_of_memory import explain_memory

_FULL_DISK = ("No space left on device", "Disk quota exceeded")
_VANISHED = (
    "a process died without an error, which often means that Linux killed it for lack of host memory "
    "(check `dmesg` on its node, and the estimate from `raylm plan`)"
)
_NON_RETRYABLE = {errno.ENOENT, errno.EACCES, errno.EPERM, errno.EROFS}
"""Codes of OSErrors that would occur again after a restart."""
_PEER_OR_DEVICE = re.compile(
    r"gloo|connection|socket|network|timeout|timed out|broken pipe|peer|remote (?:process|error)|system error"
    r"|ECC error|unspecified launch failure|device.* (?:lost|unavailable)",
    re.I,
)
"""Matches PyTorch's RuntimeErrors about a lost process, connection or device. Its other errors would recur after a
restart, such as wrong shapes, tensors on different devices, or a GPU without kernels."""


@contextmanager
def explain_worker_errors(channel: Channel) -> Iterator[None]:
    """Adds the rank, and a remedy if there is one, to an error that a worker raises."""
    where = f"rank {channel.rank} on {socket.gethostname()}"
    try:
        yield
    except Exception as error:
        explained = explain_in_phase(error, phase=channel.phase, where=where)
        if explained is error:
            error.add_note(f"Raised by {where}:\n{traceback.format_exc()}")  # the driver does not get the traceback
        raise explained from None


def explain_error(error: Exception, job: WorkerJob, *, where: str) -> Exception:
    """Returns a RaylmError if the user can fix the error, otherwise the error itself. For the driver's node.

    Args:
        where: The process that raised it, such as `rank 1 on node-2`.
    """
    events = read_events(job.run_dir.path)
    phases = [Phase(event["phase"]) for event in events if event["phase"] in list(Phase)]  # callbacks can add their own
    phase = phases[-1] if phases else Phase.STARTING
    return explain_in_phase(error, phase=phase, where=where)


def explain_in_phase(error: Exception, *, phase: Phase, where: str) -> Exception:
    """Like `explain_error`, for a known phase."""
    if isinstance(error, RaylmError) or is_from_compiler(error):
        return error
    memory_error = explain_memory(error, phase=phase, where=where)
    if memory_error is not None:
        return memory_error
    if is_disk_full(error):
        action = "run `raylm export`" if phase == Phase.EXPORTING else "continue with resume=auto"
        return RunDirError(where, f"{error}.", f"Free up disk space, then {action}.")
    missing = re.search(r"No module named '.+?'", str(error))  # Ray wraps this error if raylm itself is missing
    if missing or isinstance(error, ImportError):
        return ClusterError(where, f"{missing[0] if missing else error}.", "Install the same packages on all nodes.")
    return error


def is_disk_full(error: BaseException | None) -> bool:
    """Returns whether a full disk is behind an error. Some libraries only say so in their message."""
    while isinstance(error, RaylmError):
        error = error.__context__
    return any(sign in str(error) for sign in _FULL_DISK)


def is_crash(error: Exception) -> bool:
    """Returns whether a kernel, device or link may be at fault, and not the user's input, storage or a lost node."""
    if isinstance(error, RaylmError):
        return isinstance(error, FirstStepError | KernelError)
    is_from_user = any(isinstance(note, UserCodeNote) for note in getattr(error, "__notes__", ()))
    is_evicted = "low on memory" in str(error)  # by Ray, perhaps only because other trials were loading too
    return not (is_from_user or is_evicted or isinstance(error, OSError) or _is_node_lost(error))


def is_from_compiler(error: Exception) -> bool:
    """Returns whether torch.compile failed to compile. What it lacked, such as memory, the run may not need."""
    if any(kind.__name__ == "TorchDynamoException" for kind in type(error).__mro__):  # without importing PyTorch
        return True
    # PyTorch 2.13 doesn't wrap the errors from compiling a backward pass. A worker's traceback is in the error's notes.
    return "in _wrapped_bw_compiler" in "".join(traceback.format_exception(error))


def find_first_step_crash(errors: Mapping[int, Exception], run: RunDir) -> Exception | None:
    """Returns the error behind the ranks' failures if they crashed before the attempt's first step, or else None."""
    if run.stepped.is_file() or not all(map(is_crash, errors.values())):
        return None
    for rank, error in errors.items():
        if is_worker_lost(error):  # the other ranks only report a closed connection
            reason = describe_lost_workers([error], run)
            return FirstStepError(f"rank {rank}", f"was lost before the first step: {reason}.")
    return next(iter(errors.values()))


def is_worker_lost(error: Exception) -> bool:
    """Returns whether an error is Ray's report of a dead or unresponsive worker."""
    return any(sign in type(error).__name__ for sign in ("ActorDied", "WorkerDied", "WorkerHealthCheck"))


def is_worker_preempted(error: Exception) -> bool:
    """Returns whether a worker died with a node whose preemption was announced to Ray."""
    return bool(getattr(getattr(error, "health_check_failure", error), "preempted", False))


@contextmanager
def record_failure(run: RunDir) -> Iterator[None]:
    """Records any error raised in the block in the run directory, for `raylm runs`, the report and the web UI."""
    try:
        yield
    except Exception as error:
        with suppress(OSError):  # the disk may be full
            run.failure.write_text(describe_failure(error))
        raise


def describe_failure(error: Exception) -> str:
    """Returns an error's message, with its type unless it's one of raylm's own."""
    return str(error) if isinstance(error, RaylmError) else f"{type(error).__name__}: {error}"


def describe_lost_workers(errors: Sequence[Exception], run: RunDir) -> str:
    """Explains why a run lost its workers, given their errors. The survivors only report a closed connection."""
    if run.stuck.is_file():
        return run.stuck.read_text().rstrip(".")
    return describe_lost_worker(next(filter(is_worker_lost, errors), errors[0]))


def describe_lost_worker(error: Exception) -> str:
    """Turns Ray's error into a one-line explanation of why a process was lost, without a final period."""
    text = str(error)
    if re.search(r"low on memory|out.of.memory", text, re.I):
        return "its node was low on memory"
    if _has_vanished(error):
        return _VANISHED
    if peer := re.search(r"gloo.* \[([^]]+)\]:\d+", text):
        return f"the connection to {peer[1]} was lost"
    reason = re.search(r"^.*\b(died|dead|unavailable)\b.*$", text, re.M)  # skips Ray's details on the worker
    return (reason[0] if reason else first_line(error)).strip().rstrip(".")


def find_non_retryable_error(errors: Iterable[Exception]) -> Exception | None:
    """Returns the fatal error among concurrent worker errors, or None if a restart can help."""
    non_retryable = [error for error in errors if not _is_temporary(error)]
    return min(non_retryable, key=lambda error: not isinstance(error, RaylmError), default=None)


def _is_temporary(error: Exception) -> bool:
    """Returns whether a restart can help: after a lost process, device or connection."""
    if isinstance(error, RaylmError):
        return False
    if isinstance(error, OSError):
        return error.errno not in _NON_RETRYABLE
    if isinstance(error, RuntimeError) and _PEER_OR_DEVICE.search(str(error)):
        return True
    return type(error).__module__.partition(".")[0] == "ray"


def _has_vanished(error: Exception) -> bool:
    """Returns whether an actor's or task's process ended without an exception, on a node that's still alive."""
    failure = getattr(error, "health_check_failure", error)
    has_died = type(failure).__name__ in ("ActorDiedError", "WorkerCrashedError")
    return has_died and not getattr(failure, "actor_init_failed", False) and not _is_node_lost(error)


def _is_node_lost(error: Exception) -> bool:
    """Returns whether Ray blames a node. Until it declares a node dead, the node's actors are only unavailable."""
    failure = getattr(error, "health_check_failure", error)
    if is_worker_preempted(error) or re.search("ActorUnavailable|NodeDied|Preempt", type(failure).__name__):
        return True
    return "its node has died" in str(failure)
