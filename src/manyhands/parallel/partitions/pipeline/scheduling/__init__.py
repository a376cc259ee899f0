"""Pipeline schedules: the order of each rank's forward and backward passes, as data."""
