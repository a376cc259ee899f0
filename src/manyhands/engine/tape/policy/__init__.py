"""Decides what is worth a program, keeps the programs, and counts what they have done."""
