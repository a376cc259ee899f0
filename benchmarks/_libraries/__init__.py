"""The scripts of ``trainings.py --libraries``. Each follows a library's quick start, and keeps its defaults.

They have the form of those in ``_trainings``, but call ``run.start()`` without arguments, right before the training.
Never adapt one to the engine.
"""
