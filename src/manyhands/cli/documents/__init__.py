"""Build the `Document` of each command's result. A command imports its module late, because most import torch."""
