def check_types(function):
    """Check a function's declared types at each call; `tests.type_checks` applies this to the pure modules.

    By default beartype picks the item to check with Python's global generator. That would change the random numbers of
    the code under test, and in another thread at unpredictable moments.
    """
    from beartype import BeartypeConf, beartype  # workers import this package, too

    return beartype(conf=BeartypeConf(is_random=False))(function)
