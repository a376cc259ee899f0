"""Use the model of a run: `mh.load`, ``manyhands apply``, ``evaluate`` and ``manyhands export``.

stored       read the weights of a run or an export, and what it knows about its model and data
inputs       read and preprocess new samples
answers      turn outputs into class names, numbers and texts
scores       compare outputs with the targets of a file
export       write a folder for the model's own library
model        `TrainedModel`, which builds the model and joins these
"""
