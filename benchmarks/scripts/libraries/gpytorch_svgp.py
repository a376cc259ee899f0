"""GPyTorch's variational Gaussian process, with 500 inducing points, fits a regression in minibatches."""

import gpytorch
import torch
from gpytorch.variational import CholeskyVariationalDistribution, VariationalStrategy
from sklearn.datasets import make_friedman1
from torch.utils.data import DataLoader, TensorDataset


class SparseProcess(gpytorch.models.ApproximateGP):
    def __init__(self, points):
        super().__init__(VariationalStrategy(self, points, CholeskyVariationalDistribution(len(points))))
        self.mean = gpytorch.means.ConstantMean()
        self.kernel = gpytorch.kernels.ScaleKernel(gpytorch.kernels.RBFKernel())

    def forward(self, x):
        return gpytorch.distributions.MultivariateNormal(self.mean(x), self.kernel(x))


def train(run):
    epochs, train_size, val_size = run.scale_length(10, 13_000, 1000)
    x, y = (torch.from_numpy(array).float() for array in make_friedman1(train_size + val_size, noise=1.0))
    y = (y - y.mean()) / y.std()
    loader = DataLoader(TensorDataset(x[:train_size], y[:train_size]), batch_size=1024, shuffle=True)
    model = SparseProcess(x[:500])
    likelihood = gpytorch.likelihoods.GaussianLikelihood()
    elbo = gpytorch.mlls.VariationalELBO(likelihood, model, num_data=train_size)
    optimizer = torch.optim.Adam([*model.parameters(), *likelihood.parameters()], lr=0.01)
    run.start()

    for epoch in range(epochs):
        total_loss = 0
        for inputs, targets in loader:
            optimizer.zero_grad()
            loss = -elbo(model(inputs), targets)
            total_loss += loss.item()
            loss.backward()
            optimizer.step()
        print(epoch, total_loss / len(loader))

    model.eval()
    with run.time_evaluation(), torch.no_grad():
        error = (model(x[train_size:]).mean - y[train_size:]).abs().mean().item()
    return {"loss": total_loss / len(loader), "absolute error": error}
