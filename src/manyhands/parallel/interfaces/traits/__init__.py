"""The optional members of `Strategy` and `Worker`, grouped by topic into base classes.

Every member has a default. A strategy overrides only those that are wrong for it, by a class attribute
(``identical = True``) or, if the value depends on its options, by a property. Start with `pattern`: most other defaults
follow from it.
"""
