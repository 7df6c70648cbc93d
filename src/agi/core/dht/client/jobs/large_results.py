"""Keeps a result that has a key of its own for as long as its job's record (J14)."""

from __future__ import annotations

from functools import partial

from agi.core.dht.client.api.base import KeyValueClient, core_of
from agi.core.dht.client.api.large_values import LargeValues
from agi.core.dht.client.core import record_reads
from agi.core.dht.client.core.operations import new_op
from agi.core.dht.errors import InvalidRequest, VersionConflict
from agi.core.dht.jobs.records import JobRecord
from agi.core.dht.jobs.submitted import JobRecords
from agi.core.dht.parts.large import size_of
from agi.core.dht.protocol.registers.consensus import IF_ABSENT, IF_VERSION, TOUCH
from agi.core.dht.runtime.retry import retry_until_known
from agi.core.dht.types import VALUE_BYTES_MAX, Consistency

RESULT_OUTLIVES_S = 1.0
"""How much later than its job's record a large result expires."""


async def align_result_ttl(client: KeyValueClient, records: JobRecords, record: JobRecord, version: int = 0) -> bool:
    """Gives a job's large result the TTL of its record. Returns False if the job or its result no longer exists.

    A dependent may hold or release the job meanwhile. So each write requires a version that the result had before the
    record was read.

    Args:
        version: such a version, or 0 if none is known. The first write then only finds it out.
    """
    key = records.large_result_key(record)
    while True:
        outcome = await retry_until_known(partial(_touch, client, key, record.keep_s + RESULT_OUTLIVES_S, version))
        if not isinstance(outcome, VersionConflict):
            return outcome
        version = outcome.version
        if (current := await records.record_of_entry(record.entry)) is None:
            return False
        record = current


async def delete_result(client: KeyValueClient, key: str) -> None:
    """Deletes a large result whose record is gone."""

    async def delete(timeout: float) -> None:
        stored = await record_reads.read_summary(core_of(client), key, timeout)
        if stored is not None and size_of(stored.value) > VALUE_BYTES_MAX:  # A plain delete would leave its chunks.
            await LargeValues(client).delete(key, timeout=timeout)
        else:
            await client.delete_many([key], consistency=Consistency.QUORUM, timeout=timeout)

    await retry_until_known(delete)


async def _touch(
    client: KeyValueClient, key: str, ttl_s: float, version: int, timeout: float
) -> bool | VersionConflict:
    """Like `touch`, but only if the key has this version, which is 0 if it is absent. It returns a conflict, because
    raising that would make the caller retry."""
    op = new_op(key, TOUCH, ttl_s)
    op.condition = IF_VERSION if version else IF_ABSENT
    op.version = version
    try:
        return bool((await core_of(client).execute(op, timeout)).number)
    except VersionConflict as conflict:
        return conflict
    except InvalidRequest as error:
        if type(error) is not InvalidRequest or not version:  # Exactly this type says that the value has chunks.
            raise
    return await LargeValues(client).touch(key, ttl_s, timeout, version) or VersionConflict("it changed", version=0)
