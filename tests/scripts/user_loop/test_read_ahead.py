"""A loop that caches or prefetches its batches weights each by its own samples."""

import itertools

import pytest
from torch import nn

from tests.scripts.user_loop.running import assert_all_equal, on_workers, plain, usual, weights

pytestmark = pytest.mark.wide

READERS = {
    "cached": list,
    "prefetched": lambda loader: (batch for batch, _ in itertools.pairwise(itertools.chain(loader, [None]))),
    "skipping": lambda loader: itertools.islice(loader, 0, None, 2),
}


def read_ahead(worker, reader, n, reduction):
    model, optimizer, loader = usual(worker, n=n)
    for _ in range(2):
        for x, y in READERS[reader](loader):
            optimizer.zero_grad()
            worker.backward(nn.functional.cross_entropy(model(x), y), reduction=reduction)
            optimizer.step()
    return weights(model)


@pytest.mark.parametrize("reader", READERS)
@pytest.mark.parametrize(("n", "reduction"), [(53, None), (57, "mean")], ids=["a copied sample", "other shares"])
def test_a_loop_that_reads_ahead_is_exact(reader, n, reduction):
    options = {"reader": reader, "n": n, "reduction": reduction}
    assert_all_equal(on_workers(read_ahead, **options), plain(read_ahead, **options))


def test_a_replayed_step_finds_its_batch_too():
    options = {"reader": "prefetched", "n": 53, "reduction": None, "dtype": "float32"}
    assert_all_equal(on_workers(read_ahead, **options), plain(read_ahead, **options), tolerance=1e-5)
