"""Runs, which are built on submitted jobs: their stored histories and questions."""
