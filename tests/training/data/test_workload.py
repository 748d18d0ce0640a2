from dataclasses import replace

import numpy as np
import pytest

from raylm.data.batching.sampler import BatchOrder
from tests.support.machines import MODELS, describe_run, describe_workload


@pytest.mark.parametrize("weight", [0.5, 1, 2.5])
def test_the_largest_micro_batch_holds_any_step_and_no_more_than_the_longest_rows(weight, tmp_path):
    config = describe_run(MODELS["Llama 8B"], tmp_path, "micro_batch_tokens=8192", "max_seq_len=4096")
    workload = describe_workload(config, longest=2000)
    table = workload.table.take(np.arange(12))
    table = replace(table, weights=replace(table.weights, by_source=np.array([weight])))
    order = BatchOrder(global_batch_size=4, num_steps=1, steps_per_epoch=(1,))
    planned = replace(workload, table=table, order=order).count_micro_batch_tokens(config)
    first_steps = (order.list_examples(table, epoch=epoch)[:4] for epoch in range(3000))
    largest = max(table.lengths[examples].sum() for examples in first_steps)
    assert largest <= planned <= 1.1 * largest
