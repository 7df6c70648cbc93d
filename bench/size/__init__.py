"""Takes three real nodes through their life cycle with much data, beside a client that checks its reads."""
