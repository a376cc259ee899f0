"""Helpers without a public interface. They import nothing from the rest of the package."""
