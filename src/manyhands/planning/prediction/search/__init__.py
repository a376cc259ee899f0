"""Ranks many plans by their measured or modeled cost.

``space.py`` lists the plans, ``ranker.py`` estimates their cost, ``race.py`` chooses which to run again, and
``ranking.py`` orders them. ``findings.py`` holds the state of a search in progress.
"""
