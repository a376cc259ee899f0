"""scvi-tools trains scVI on sparse counts of 2,000 genes, in cells of 10 types from 4 donors."""

import _application as app
import numpy as np
import scvi
from anndata import AnnData
from scipy.sparse import csr_matrix

GENES, TYPES, DONORS = 2000, 10, 4


def draw_cells(count: int) -> AnnData:
    types, donors = np.random.randint(TYPES, size=count), np.random.randint(DONORS, size=count)
    means = np.random.lognormal(-2.5, 1.3, GENES) * np.random.lognormal(0, 0.8, (TYPES, GENES))[types]
    means *= np.random.lognormal(0, 0.2, (DONORS, GENES))[donors] * np.random.lognormal(0, 0.4, (count, 1))
    counts = np.random.negative_binomial(2, 2 / (2 + means))
    return AnnData(csr_matrix(counts, dtype=np.float32), obs={"donor": donors.astype(str)})


def train(length: float) -> float:
    epochs, size = app.scale(length, 29, 5000, least=200)
    scvi.settings.seed = 0
    cells = draw_cells(size)
    scvi.model.SCVI.setup_anndata(cells, batch_key="donor")
    model = scvi.model.SCVI(cells)
    with app.time_training():
        model.train(max_epochs=epochs, accelerator="cpu")
    return model.history["elbo_train"].iloc[-1, 0]


if __name__ == "__main__":
    app.run(train)
