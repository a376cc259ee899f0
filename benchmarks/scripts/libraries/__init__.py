"""The scripts of ``trainings.py --libraries``. Each follows a library's quick start, and keeps its defaults.

They have the form of those in `own`, but call ``run.start()`` without arguments, right before the training.
Never adapt one to the engine.
"""

LIBRARIES = {
    "sb3_ppo": "Stable-Baselines3, PPO",
    "sb3_sac": "Stable-Baselines3, SAC",
    "hf_classifier": "Transformers, MiniLM classifier",
    "peft_lora": "PEFT, LoRA on distilgpt2",
    "sbert_pairs": "sentence-transformers, MiniLM on pairs",
    "lightning_autoencoder": "Lightning, autoencoder",
    "skorch_mlp": "skorch, perceptron",
    "timm_resnet": "timm, ResNet-18",
    "pyg_gcn": "PyTorch Geometric, GCN on one graph",
    "pyg_gin": "PyTorch Geometric, GIN on batches of graphs",
    "keras_convnet": "Keras, convolutional network",
    "fastai_tabular": "fastai, tabular learner",
    "monai_unet": "MONAI, U-Net",
    "tabnet_classifier": "TabNet, classifier",
    "pyro_vae": "Pyro, variational autoencoder",
    "gpytorch_svgp": "GPyTorch, variational Gaussian process",
}
