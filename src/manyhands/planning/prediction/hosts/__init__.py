"""Finds out whether several hosts pay, from what the ranks of a launcher measure on them.

measurement   the hosts and their links as a `Cluster`, and the profile of the task's step on them
choice        the cost of plans on all hosts or some, by `prediction.step_time`
advice        the answer in one sentence
"""
