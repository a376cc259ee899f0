"""Tests of `manyhands.models`."""
