"""Submitted jobs in the client: submissions, attempts, results and dependencies."""
