"""Measures a healthy simulated cluster whose links have a bandwidth and whose syncs take time."""
