"""PipeDream: a pipeline whose stages update after every micro-batch."""
