"""Uploads of large values: the steps that clients and nodes share."""
