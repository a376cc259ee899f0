"""The gradient compression study: what each compressor costs in accuracy, and saves in bytes and on a slow link.

Start with `settings`, which has the recommended setting of each compressor on each task.
"""
