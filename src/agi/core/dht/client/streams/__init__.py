"""Event streams: ordered, durable logs that any number of readers follow from an offset (docs/streams.md)."""
