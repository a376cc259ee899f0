"""Optuna searches for a learning rate in two processes, which share a study through a file."""

from multiprocessing import Pool

import optuna
from optuna.storages.journal import JournalFileBackend, JournalStorage
from train import train


def open_study():
    storage = JournalStorage(JournalFileBackend("optuna.log"))
    return optuna.create_study(study_name="digits", storage=storage, direction="maximize", load_if_exists=True)


def objective(trial):
    _, accuracy = train(trial.suggest_float("lr", 0.005, 0.1, log=True))
    return accuracy


def search(trials):
    open_study().optimize(objective, n_trials=trials)


if __name__ == "__main__":
    study = open_study()
    with Pool(2) as pool:
        pool.map(search, [2, 2])
    print(f"best: {study.best_params}, accuracy {study.best_value:.4f}")
