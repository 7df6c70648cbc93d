"""The stored formats of records, chunked values and collections."""
