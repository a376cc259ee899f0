"""Lowers recorded operators to native instructions."""
