"""Turning a study's rows into findings, tables and charts."""
