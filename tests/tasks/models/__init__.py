"""Tests of `manyhands.tasks.models`."""
