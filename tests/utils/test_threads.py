import itertools
import threading

from raylm.utils.threads import NUM_THREADS, map_in_threads


def test_calls_overlap_and_results_keep_their_order() -> None:
    barrier = threading.Barrier(NUM_THREADS, timeout=30)

    def meet(number: int) -> int:
        barrier.wait()
        return number

    numbers = range(3 * NUM_THREADS)
    assert list(map_in_threads(meet, numbers)) == list(numbers)


def test_only_a_few_items_are_taken_ahead() -> None:
    numbers = iter(range(1000))
    assert list(itertools.islice(map_in_threads(str, numbers), 2)) == ["0", "1"]
    assert next(numbers) <= 3 * NUM_THREADS
