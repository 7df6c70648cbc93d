"""The public classes `Queue`, `Job` and `JobHandle`, whose methods span queues, submitted jobs and runs."""
