"""What a run records and shows: metrics, events, progress, traces and trackers."""
