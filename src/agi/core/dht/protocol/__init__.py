"""Sans-I/O protocol state machines. They take events and the current time, and return effects. Nothing here awaits,
reads a clock or does I/O, except that a violated invariant is logged."""
