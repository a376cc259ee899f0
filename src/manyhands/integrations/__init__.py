"""manyhands under trainers and on clusters that people already have. Each module needs the extra of its name.

lightning      strategies for Lightning's Trainer and Fabric
transformers   Hugging Face's Trainer
ray            starts workers on a Ray cluster
"""
