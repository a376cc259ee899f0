"""What users do with their files without manyhands: ``usual FUNCTION PATH…``. Each function imports what it needs."""

import sys
from pathlib import Path


def read_table(path: str) -> None:
    """Encode and standardize a table, and split it into tensors."""
    import pandas as pd
    import torch

    table = pd.read_csv(path)
    y = torch.tensor(table.pop("label").to_numpy())
    x = pd.get_dummies(table).to_numpy("float32")
    x = torch.from_numpy((x - x.mean(0)) / x.std(0))
    print([(x[part].shape, y[part].shape) for part in torch.randperm(len(x)).tensor_split([len(x) // 5])])


def read_text(path: str) -> None:
    """Turn a text's characters into a tensor, as nanoGPT does."""
    import torch

    text = Path(path).read_text(encoding="utf-8")
    numbers = {character: number for number, character in enumerate(sorted(set(text)))}
    print(torch.tensor([numbers[character] for character in text]).shape)


def fit_table(path: str, out: str) -> None:
    """Fit, score and save a logistic regression."""
    import joblib
    import pandas as pd
    from sklearn.compose import make_column_selector, make_column_transformer
    from sklearn.linear_model import LogisticRegression
    from sklearn.model_selection import train_test_split
    from sklearn.pipeline import make_pipeline
    from sklearn.preprocessing import OneHotEncoder, StandardScaler

    table = pd.read_csv(path)
    labels = table.pop("label")
    x, test_x, y, test_y = train_test_split(table, labels, test_size=0.2, random_state=0)
    numbers = StandardScaler(), make_column_selector(dtype_include="number")
    model = make_pipeline(make_column_transformer(numbers, remainder=OneHotEncoder()), LogisticRegression())
    print(model.fit(x, y).score(test_x, test_y))
    joblib.dump(model, out)


def apply_to_table(model: str, path: str, out: str) -> None:
    """Write each row's class and its probability."""
    import joblib
    import pandas as pd

    chances = joblib.load(model).predict_proba(pd.read_csv(path).drop(columns="label"))
    pd.DataFrame({"prediction": chances.argmax(1), "probability": chances.max(1)}).to_csv(out, index_label="row")


def score_table(model: str, path: str) -> None:
    """Print the accuracy and the confusions."""
    import joblib
    import pandas as pd
    from sklearn.metrics import accuracy_score, confusion_matrix

    table = pd.read_csv(path)
    labels = table.pop("label")
    predictions = joblib.load(model).predict(table)
    print(accuracy_score(labels, predictions), confusion_matrix(labels, predictions))


def train_on_images(folder: str) -> None:
    """Train for an epoch on a folder of images, and score a fifth of them."""
    import torch
    from torch.utils.data import DataLoader, random_split
    from torchvision import datasets, transforms

    from benchmarks.scripts.features.networks import GatedNetwork

    images = datasets.ImageFolder(folder, transforms.Compose([transforms.Resize((32, 32)), transforms.ToTensor()]))
    train, test = random_split(images, [0.8, 0.2])
    model = GatedNetwork([3, 32, 32], len(images.classes))
    optimizer = torch.optim.Adam(model.parameters(), 0.001)
    for x, y in DataLoader(train, 32, shuffle=True, num_workers=2):
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()
    with torch.no_grad():
        print(sum((model(x).argmax(1) == y).sum() for x, y in DataLoader(test, 32, num_workers=2)) / len(test))


def export(checkpoint: str, out: str) -> None:
    """Write the weights of a checkpoint as safetensors."""
    import torch
    from safetensors.torch import save_file

    save_file(torch.load(checkpoint), out)


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])
