"""Keras, on its torch backend, fits a small convolutional network to images of MNIST's size."""

import os
import tempfile

from benchmarks.scripts.own.data import draw_labeled_images

with tempfile.TemporaryDirectory() as home:  # importing Keras reads and writes its settings
    os.environ.update(KERAS_BACKEND="torch", KERAS_TORCH_DEVICE="cpu", KERAS_HOME=home)
    import keras
    from keras import layers


def train(run):
    epochs, size = run.scale_length(3, 8000)
    keras.utils.set_random_seed(0)
    images, labels = draw_labeled_images(size, 1, 28)
    pixels = images.numpy().reshape(size, 28, 28, 1).astype("float32") / 255
    model = keras.Sequential([keras.Input((28, 28, 1))])
    for filters in (32, 64):
        model.add(layers.Conv2D(filters, 3, activation="relu"))
        model.add(layers.MaxPooling2D())
    model.add(layers.Flatten())
    model.add(layers.Dropout(0.5))
    model.add(layers.Dense(10, activation="softmax"))
    model.compile(optimizer="adam", loss="sparse_categorical_crossentropy", metrics=["accuracy"])
    run.start()
    history = model.fit(pixels, labels.numpy(), batch_size=128, epochs=epochs, validation_split=0.1).history
    return {"loss": history["loss"][-1], "accuracy": history["val_accuracy"][-1]}
