"""The scripts of `benchmarks.engine.applications`. Each keeps the model and the training call of a quick start.

Each is a program of its own, ``python SCRIPT [--length 0.2]``, whose training call is sized for 70 s on two cores.
Never adapt one to the engine.
"""

#: Never tune the engine on these: they show what it does for applications that it has not met.
HELD_OUT = {
    "t5_translation": "Transformers, T5 translation",
    "darts_nbeats": "Darts, N-BEATS",
    "lightly_simclr": "Lightly, SimCLR",
    "cebra_embedding": "CEBRA, embedding of spikes",
    "pyod_autoencoder": "PyOD, autoencoder",
}
#: Those of `benchmarks.engine.half_precision`, whose length depends on the processor.
IN_HALF_PRECISION = {"trl_sft": "TRL, SFTTrainer", "peft_smollm2": "PEFT, LoRA"}
APPLICATIONS = {
    "yolo_detection": "Ultralytics, YOLO nano",
    "smp_unet": "Segmentation Models, U-Net",
    "resnet_transfer": "torchvision, frozen ResNet-18 on JPEG files",
    "diffusers_ddpm": "Diffusers, DDPM",
    "forecasting_tft": "PyTorch Forecasting, Temporal Fusion Transformer",
    "scvi_cells": "scvi-tools, scVI",
    "ctgan_table": "CTGAN, table of mixed columns",
    "pykeen_transe": "PyKEEN, TransE",
    "chemprop_mpnn": "Chemprop, message passing",
    "whisper_speech": "Transformers, Whisper tiny",
    "sbert_minilm": "sentence-transformers, MiniLM",
    **HELD_OUT,
}
