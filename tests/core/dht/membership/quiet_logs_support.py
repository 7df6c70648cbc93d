"""Recognizes log lines that would alarm an operator."""

import re

ALARMING = re.compile(r"error|fail|refused|cannot|unreachable|not_|lost", re.IGNORECASE)
