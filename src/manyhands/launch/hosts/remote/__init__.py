"""What runs on each host of ``--hosts``. The supervisor also uses `addresses` for its own machine."""
