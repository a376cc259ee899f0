"""scikit-learn cross-validates learning rates for a skorch classifier in two processes."""

import torch
from sklearn.model_selection import GridSearchCV
from skorch import NeuralNetClassifier
from train import build_model, load_digits


def score(net, images, labels):
    accuracy = net.score(images, labels)
    print(f"lr {net.lr:.3g}, threads {torch.get_num_threads()}: accuracy {accuracy:.4f}")
    return accuracy


if __name__ == "__main__":
    torch.manual_seed(0)
    (images, labels), _ = load_digits()
    net = NeuralNetClassifier(
        build_model(),
        criterion=torch.nn.CrossEntropyLoss,
        optimizer__momentum=0.9,
        max_epochs=30,
        batch_size=64,
        verbose=0,
    )
    search = GridSearchCV(net, {"lr": [0.01, 0.05]}, scoring=score, cv=3, n_jobs=2, refit=False)
    search.fit(images.numpy(), labels.numpy())
    print(f"best: {search.best_params_}, accuracy {search.best_score_:.4f}")
