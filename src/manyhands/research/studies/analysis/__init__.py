"""Turns the results of a study's runs into findings, tables and charts."""
