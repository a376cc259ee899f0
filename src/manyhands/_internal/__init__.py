"""Helpers without a public interface: registries, files, timing, and the parsing of names such as ``sgd(lr=0.1)``.

host/           what differs between systems and machines
torch_compat/   the only place that uses torch's private names
reports/        shows a result as text, JSON or HTML

This package imports only `manyhands.errors` and `manyhands.version`.
"""
