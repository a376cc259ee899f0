"""What commands cost beside their steps: start-up, reading files, memory and reports."""
