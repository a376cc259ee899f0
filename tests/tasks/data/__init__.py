"""Tests of `manyhands.tasks.data`."""
