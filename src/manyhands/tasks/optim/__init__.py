"""Optimizers and learning-rate schedules by name. `update_rules` has their updates as functions of flat vectors.

Importing this package does not import torch.
"""

from manyhands._internal.registry import Registry

optimizer_classes = Registry(
    "optimizer",
    {
        "sgd": "torch.optim:SGD",
        "adam": "torch.optim:Adam",
        "adamw": "torch.optim:AdamW",
        "adagrad": "torch.optim:Adagrad",
        "rmsprop": "torch.optim:RMSprop",
        "adadelta": "torch.optim:Adadelta",
        "adamax": "torch.optim:Adamax",
        "nadam": "torch.optim:NAdam",
        "radam": "torch.optim:RAdam",
        "rprop": "torch.optim:Rprop",
        "asgd": "torch.optim:ASGD",
        "adafactor": "torch.optim:Adafactor",
        "muon": "manyhands.tasks.optim.muon:Muon",
        "sparse_adam": "torch.optim:SparseAdam",
        "lbfgs": "torch.optim:LBFGS",
    },
)

schedule_classes = Registry(
    "schedule",
    {
        "constant": "torch.optim.lr_scheduler:ConstantLR",
        "step": "torch.optim.lr_scheduler:StepLR",
        "multistep": "torch.optim.lr_scheduler:MultiStepLR",
        "linear": "torch.optim.lr_scheduler:LinearLR",
        "exponential": "torch.optim.lr_scheduler:ExponentialLR",
        "polynomial": "torch.optim.lr_scheduler:PolynomialLR",
        "cosine": "torch.optim.lr_scheduler:CosineAnnealingLR",
        "cosine_restarts": "torch.optim.lr_scheduler:CosineAnnealingWarmRestarts",
        "cyclic": "torch.optim.lr_scheduler:CyclicLR",
        "onecycle": "torch.optim.lr_scheduler:OneCycleLR",
    },
)
