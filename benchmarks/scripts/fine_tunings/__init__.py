"""The scripts of ``trainings.py --fine-tunings``: 200 steps of a pretrained model on Shakespeare's speeches.

They have the form of those in ``_libraries``. Never adapt one to the engine.
"""

FINE_TUNINGS = {
    "minilm_classifier": "MiniLM classifier",
    "minilm_pairs": "MiniLM under sentence-transformers",
    "distilgpt2_lora": "LoRA on distilgpt2",
    "smollm2_lora": "LoRA on SmolLM2-135M",
}
