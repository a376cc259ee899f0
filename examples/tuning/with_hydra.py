"""Hydra's multirun trains with several learning rates, in the processes of its joblib launcher."""

import hydra
from hydra.core.config_store import ConfigStore
from train import train

ConfigStore.instance().store("config", {"lr": 0.03, "seed": 0})


@hydra.main(version_base=None, config_name="config")
def main(config):
    train(config.lr, config.seed)


if __name__ == "__main__":
    main()
