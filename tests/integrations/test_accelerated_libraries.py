"""Libraries that own the loop learn the same with and without `mh.accelerate`, and can still save what they learn."""

import contextlib
import copy
import os
import pickle
from unittest.mock import patch

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import manyhands as mh

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore"),  # the libraries advise on loaders, and use what others have deprecated
]


@pytest.fixture(autouse=True)
def environment_variables(tmp_path):
    """Undo what the libraries set when they are imported."""
    with patch.dict(os.environ, SB3_LOGDIR=str(tmp_path)):
        yield


def assert_learns_the_same(train):
    """``train(accelerate)`` returns a model; it calls ``accelerate`` where a user adds the line."""
    torch.manual_seed(0)
    expected = train(lambda *_: None)
    accelerations = []
    with contextlib.ExitStack() as stack:
        torch.manual_seed(0)
        model = train(lambda *objects: accelerations.append(stack.enter_context(mh.accelerate(*objects))))
        (report,) = (acceleration.report() for acceleration in accelerations)
    # Rounding in fewer than 100 steps. One step of these optimizers moves a weight by 1e-4 or more.
    torch.testing.assert_close(model.state_dict(), expected.state_dict(), rtol=0, atol=2e-5)
    assert report.native_steps > 4 * sum(report.torch_steps.values()), str(report)


def make_classifier():
    return nn.Sequential(nn.Linear(20, 32), nn.LayerNorm(32), nn.Tanh(), nn.Linear(32, 3))


def make_samples():
    x = torch.randn(330, 20)
    return x, x[:, :3].argmax(1)


@pytest.mark.parametrize(
    ("algorithm", "environment", "steps", "options"),
    [
        pytest.param("PPO", "CartPole-v1", 256, {"n_steps": 128}, marks=pytest.mark.e2e("stable-baselines3")),
        ("PPO", "Pendulum-v1", 256, {"n_steps": 128}),
        ("A2C", "CartPole-v1", 200, {}),
        ("DQN", "CartPole-v1", 300, {}),
    ],
)
def test_stable_baselines3_learns_the_same(algorithm, environment, steps, options, tmp_path):
    agent_class = getattr(pytest.importorskip("stable_baselines3"), algorithm)

    def train(accelerate):
        agent = agent_class("MlpPolicy", environment, seed=0, device="cpu", **options)
        accelerate(agent.policy, agent.policy.optimizer)
        agent.learn(steps)
        agent.save(tmp_path / "agent.zip")
        return agent_class.load(tmp_path / "agent.zip", device="cpu").policy

    assert_learns_the_same(train)


@pytest.mark.e2e("skorch")
def test_skorch_learns_the_same():
    skorch = pytest.importorskip("skorch")

    def train(accelerate):
        net = skorch.NeuralNetClassifier(
            make_classifier(), criterion=nn.CrossEntropyLoss, lr=0.1, batch_size=32, warm_start=True, verbose=0
        ).initialize()
        net.torch_load_kwargs = {"weights_only": False}  # torch 2.16 reads skorch's pickles in no other way
        accelerate(net.module_, net.optimizer_)
        x, y = make_samples()
        net.fit(x.numpy(), y.numpy(), epochs=5)
        return pickle.loads(pickle.dumps(copy.deepcopy(net))).module_  # as skorch's manual saves a net

    assert_learns_the_same(train)


@pytest.mark.e2e("lightning")
def test_lightning_learns_the_same(tmp_path):
    lightning = pytest.importorskip("lightning")
    environments = pytest.importorskip("lightning.pytorch.plugins.environments")

    def train(accelerate):
        class Classifier(lightning.LightningModule):
            def __init__(self):
                super().__init__()
                self.layers = make_classifier()

            def training_step(self, batch, _):
                loss = F.cross_entropy(self.layers(batch[0]), batch[1])
                self.log("loss", loss, on_epoch=True)
                return loss

            def validation_step(self, batch, _):
                self.log("validation_loss", F.cross_entropy(self.layers(batch[0]), batch[1]))

            def configure_optimizers(self):
                optimizer = torch.optim.Adam(self.parameters())
                accelerate(self, optimizer)
                return optimizer

        loader = DataLoader(TensorDataset(*make_samples()), batch_size=32, shuffle=True)
        trainer = lightning.Trainer(
            accelerator="cpu",
            plugins=[environments.LightningEnvironment()],  # its search would start MPI
            max_epochs=5,
            gradient_clip_val=0.5,
            default_root_dir=tmp_path,
            logger=False,
            enable_progress_bar=False,
            enable_model_summary=False,
        )
        trainer.fit(Classifier(), loader, loader)
        return Classifier.load_from_checkpoint(trainer.checkpoint_callback.best_model_path)

    assert_learns_the_same(train)
