"""Tests of `manyhands.data`."""
