"""Running a study: scheduling, executing and timing each combination of task and plan."""
