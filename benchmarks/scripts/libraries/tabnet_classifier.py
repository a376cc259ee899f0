"""TabNet builds and fits its network on a table, and then computes the importance of each feature."""

from pytorch_tabnet.tab_model import TabNetClassifier

from .data import draw_table


def train(run):
    epochs, batches, val_size = run.scale_length(8, 24, 3000)
    features, labels = draw_table(val_size + 1024 * batches, 20)
    validation = features[:val_size], labels[:val_size]
    model = TabNetClassifier(device_name="cpu")
    run.start()
    model.fit(features[val_size:], labels[val_size:], eval_set=[validation], max_epochs=epochs)
    return {"loss": float(model.history["loss"][-1]), "AUC": float(model.history["val_0_auc"][-1])}
