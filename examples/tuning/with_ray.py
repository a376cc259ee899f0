"""Ray Tune tries learning rates, with a core for each trial."""

import os

import ray
from ray import tune
from train import train


def objective(config):
    _, accuracy = train(config["lr"])
    return {"accuracy": accuracy}


if __name__ == "__main__":
    ray.init(include_dashboard=False)
    tuner = tune.Tuner(
        objective,
        param_space={"lr": tune.grid_search([0.01, 0.05])},
        run_config=tune.RunConfig(storage_path=os.path.abspath("runs"), verbose=0),
    )
    best = tuner.fit().get_best_result("accuracy", "max")
    print(f"best: {best.config}, accuracy {best.metrics['accuracy']:.4f}")
