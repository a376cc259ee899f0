"""The study of compressed gradients: their cost in accuracy, and what they save in bytes and on a slow link.

`settings` has the recommended setting of each compressor on each task, `design` makes a study of them, `report`
analyses its rows.
"""
